"""Finds the held locks of all ports. Pure.

A lock of a Redis library is an ordinary key. So a key counts as a lock if the user names it or its
prefix. The exception is a released lock of the HTTP port, whose key stays.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_client._commands.read_commands import ReadCommands
from vaylix_client._locks.holder import Holder, find_holder
from vaylix_client.errors import PermissionDeniedError, QuotaExceededError
from vaylix_client.tools._requests import retried
from vaylix_protocol.consul_keys import LOCK, META, meta_of

if TYPE_CHECKING:
    from vaylix_client._connection.steps import Steps
    from vaylix_client._item import Item

_LISTED_MAX: Final = 1000
_PAGE_KEYS: Final = 1000
_VALUE_BYTES_MAX: Final = 255
_LOCK, _META = LOCK.decode(), META.decode()


class HeldLock(NamedTuple):
    """`is_plain_key` marks a key that may be a Redis lock. `str()` is safe to print."""

    name: str
    holder: Holder
    is_plain_key: bool = False

    def __str__(self) -> str:
        if not self.is_plain_key:
            return str(self.holder)
        ttl, value = self.holder.ttl, self.holder.value
        left = "no expiry" if ttl is None else f"{ttl:.1f} s left"
        return f"Redis lock or other key, {left}" + (f", value {value!r}" if value else "")


class LockList(NamedTuple):
    """Locks by name, plain keys last. `note` says which locks the list lacks."""

    locks: list[HeldLock]
    searched_keys: int
    note: str


def find_lock(name: str) -> Steps[HeldLock | None]:
    """Return the operation that finds one lock; its result is `None` if the lock is free."""
    item = yield from retried(ReadCommands.read(name))
    if holder := (yield from find_holder(item)):
        return HeldLock(name, holder)
    # A name without room for the suffix is no key of the HTTP port. A grant may omit it.
    with suppress(PermissionDeniedError, QuotaExceededError):
        if _marks_http_lock((yield from retried(ReadCommands.read(name + _META)))):
            return None
    return _plain_key(item) if item.revision else None


def list_locks(prefix: str) -> Steps[LockList]:
    """Return the operation that lists the locks below a literal prefix. It reads their values."""
    locks: dict[str, HeldLock] = {}
    plain: dict[str, HeldLock] = {}
    searched, after, has_more, is_cut = 0, None, True, False
    while has_more and len(locks) <= _LISTED_MAX:
        call = ReadCommands.read_prefix_page(prefix, after=after, count=_PAGE_KEYS)
        page = yield from retried(call)
        searched, has_more = searched + len(page.items), page.has_more
        # Keys are sorted, so those of the HTTP port follow the key that they describe.
        for item in page.items:
            after = item.key
            if lock := (yield from _known_lock(item)):
                locks[lock.name] = lock
                plain.pop(lock.name, None)
            elif item.key.endswith(_META) and _marks_http_lock(item):
                plain.pop(item.key.removesuffix(_META), None)
            elif prefix and not item.key.endswith((_LOCK, _META)):
                is_cut |= len(plain) == _LISTED_MAX
                if not is_cut:
                    plain[item.key] = _plain_key(item)
    found = [*(locks[name] for name in sorted(locks)), *plain.values()]
    note = "" if prefix else "Redis locks are ordinary keys: name their prefix to list them."
    if is_cut or len(found) > _LISTED_MAX:
        note = "There are more than these: name a longer prefix."
    return LockList(found[:_LISTED_MAX], searched, note)


def _known_lock(item: Item) -> Steps[HeldLock | None]:
    """Return the lock of a client or of an HTTP session that an item stores."""
    holder = Holder.of(item)
    if holder is None and item.key.endswith(_LOCK):
        item = yield from retried(ReadCommands.read(item.key.removesuffix(_LOCK)))
        holder = yield from find_holder(item)
    return None if holder is None else HeldLock(item.key, holder)


def _marks_http_lock(companion: Item) -> bool:
    meta = meta_of(companion.value)
    return meta is not None and meta.lock_index > 0


def _plain_key(item: Item) -> HeldLock:
    value = None
    if not item.kind and item.value is not None:
        value = item.value[:_VALUE_BYTES_MAX].decode(errors="backslashreplace")
    return HeldLock(item.key, Holder(value=value, ttl=item.ttl), is_plain_key=True)
