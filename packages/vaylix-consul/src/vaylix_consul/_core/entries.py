"""How a Consul key is stored: its plain value, and two companion keys.

| stored key | content | expiry |
| --- | --- | --- |
| `K` | the value | that of the holder, if its behavior is `delete` |
| `K␛meta` | `Meta`; absent if all fields are zero | that of `K` |
| `K␛lock` | `Lock` | that of the holder, plus the lock delay |

So a session ends without any write. The companions begin with the name of the key, so one prefix
covers them. Other ports can write anything there: a companion that cannot be decoded is ignored.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, TypeAlias, TypeVar

import msgspec

import vaylix_protocol as vtp
from vaylix_consul._core.responses import HttpError

# Re-exported: the rest of the package takes the stored form from this module.
from vaylix_protocol.consul_keys import LOCK as LOCK  # noqa: PLC0414
from vaylix_protocol.consul_keys import META as META  # noqa: PLC0414
from vaylix_protocol.consul_keys import Lock as Lock  # noqa: PLC0414
from vaylix_protocol.consul_keys import Meta as Meta  # noqa: PLC0414

_MARK: Final = "␛".encode()
RESERVED: Final = b"@consul/"
DELAY_MS_MAX: Final = 60_000
# The index of a result without keys. Clients take 0 for "do not block".
EMPTY_INDEX: Final = 1

_T = TypeVar("_T")
Items: TypeAlias = Mapping[bytes, vtp.Item]
DelayMs: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=DELAY_MS_MAX)]


class Entry(msgspec.Struct, gc=False):
    """A key as Consul's clients see it. An absent one has no value, and index 0.

    A Redis hash has no value either, but an index: reads miss it, and conditional writes fail.
    """

    key: bytes
    value: bytes | None = None
    index: int = 0
    flags: int = 0
    lock_index: int = 0
    session: str = ""
    delay_ms: int = 0
    # Unix times; 0 means never.
    held_until_ms: int = 0
    expires_at_ms: int = 0
    # Its last holder has ended, and the lock delay has not passed yet.
    is_delayed: bool = False

    def shown(self) -> dict[str, object]:
        """Return the JSON object; msgspec writes bytes as base64."""
        shown: dict[str, object] = {
            "LockIndex": self.lock_index,
            "Key": self.key.decode(),
            "Flags": self.flags,
            "Value": self.value or None,
        }
        if self.session:
            shown["Session"] = self.session
        shown["CreateIndex"] = shown["ModifyIndex"] = self.index
        return shown


def names_of(key: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the stored keys of a key."""
    return key, key + META, key + LOCK


def is_visible(name: bytes) -> bool:
    """Return whether this port shows a stored key."""
    return _MARK not in name and not name.startswith(RESERVED)


def check_key(key: bytes, stored_bytes_max: int, *, is_prefix: bool = False) -> None:
    """Raise unless a client may name this key or prefix."""
    if not key and not is_prefix:
        raise HttpError(400, "Missing key name")
    if len(key) > (bytes_max := stored_bytes_max - len(META)):
        raise HttpError(
            400, f"a key may have {bytes_max} bytes; shorten it, or raise --max-key-bytes"
        )
    if not is_visible(key):
        raise HttpError(400, "keys that contain ␛ or begin with @consul/ are reserved")
    try:
        key.decode()
    except UnicodeDecodeError:
        raise HttpError(400, "a key must be UTF-8") from None


def decoded(item: vtp.Item | None, kind: type[_T]) -> _T | None:
    """Return the record in a stored key, or None if there is no valid one."""
    if item is None or item.value is None:
        return None
    try:
        return msgspec.json.decode(item.value, type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None


def is_in_delay(item: vtp.Item | None, now_ms: int) -> bool:
    """Return whether a lock companion has outlived its holder."""
    if item is None or item.value is None or (lock := decoded(item, Lock)) is None:
        return False
    return not lock.session or 0 < item.expires_at_ms <= now_ms + lock.delay_ms


def entry_of(key: bytes, items: Items, now_ms: int) -> Entry:
    """Return a key as of `now_ms`. What `items` lacks is absent."""
    main, lock_item = items.get(key), items.get(key + LOCK)
    entry = Entry(key, is_delayed=is_in_delay(lock_item, now_ms))
    if main is None or main.value is None:
        return entry
    # Values that are older than revisions have revision 1.
    entry.index = max(main.revision, EMPTY_INDEX + 1)
    if main.kind:
        return entry
    entry.value, entry.expires_at_ms = main.value, main.expires_at_ms
    if (meta := decoded(items.get(key + META), Meta)) is None:
        return entry
    entry.flags, entry.lock_index = meta.flags, meta.lock_index
    meta_item = items[key + META]
    entry.index = max(entry.index, meta_item.revision)
    if not meta.was_held:
        return entry
    if lock_item is None or entry.is_delayed or (lock := decoded(lock_item, Lock)) is None:
        # The holder has ended without a write, which must change the index all the same.
        entry.index += 1
    else:
        entry.session, entry.delay_ms = lock.session, lock.delay_ms
        entry.held_until_ms = lock_item.expires_at_ms and lock_item.expires_at_ms - lock.delay_ms
        if meta_item.expires_at_ms and main.revision > meta_item.revision:
            # After a SET on another port the key may outlive its `Meta`. That must show, too.
            entry.index += 1
    return entry


def deletions(page: Items, now_ms: int, name_bytes_max: int) -> list[vtp.Atomic]:
    """Return the writes that delete a page of a prefix. A lock delay outlasts them.

    A companion may be pages behind its key, which may have been acquired anew since it was deleted.
    So it gets a guarded write of its own, whose conflict means that it must stay.
    """
    names: dict[bytes, None] = {}
    guarded = []
    for name, item in page.items():
        if is_visible(name):
            names[name] = None
            # The key may get flags or a holder meanwhile. A lock counts only with its `Meta`.
            if len(name + META) <= name_bytes_max:
                names[name + META] = None
        elif name.endswith(META) or (name.endswith(LOCK) and not is_in_delay(item, now_ms)):
            if (key := name.rpartition(_MARK)[0]) in page:
                names[name] = None
            else:
                guards = vtp.RevisionGuard(key, 0), vtp.RevisionGuard(name, item.revision)
                guarded.append(vtp.Atomic(guards, (vtp.Del((name,)),)))
    # The count of a DEL tells the audit log which keys have existed only if it is all or none.
    present = tuple([name for name in names if name in page])
    absent = tuple([name for name in names if name not in page])
    commands = tuple([vtp.Del(keys) for keys in (present, absent) if keys])
    return [vtp.Atomic((), commands), *guarded] if names else guarded


def stored(name: bytes, value: bytes, expires_at_ms: int) -> list[vtp.AtomicPart]:
    """Return the commands that store a value until a time, or with 0 for ever."""
    if not expires_at_ms:
        return [vtp.Set(name, value)]
    return [vtp.Set(name, value), vtp.ExpireMs(name, expires_at_ms, is_absolute=True)]
