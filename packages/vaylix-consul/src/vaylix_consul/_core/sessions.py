"""The record of a session, and the writes that renew and end it.

The record names each key that the session holds, and maybe some that it has released. Every acquire
rewrites it. So a guard on its revision ensures that a renewal misses no key.

A steady stream of acquires would make that guard fail each time. So a renewal or a destroy that has
conflicted stores a priority mark, and acquires of the session wait until that is gone. The mark
only decides the order: all guards are checked with or without it.

A renewal and a destroy write to the held keys with the rights of their sender. So the record names
the user who has acquired each key, and they skip the keys of other users that would fail them.
"""

from __future__ import annotations

import re
from itertools import zip_longest
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from msgspec.json import encode
from msgspec.structs import replace

import vaylix_protocol as vtp
from vaylix_consul._core.entries import (
    DELAY_MS_MAX,
    LOCK,
    META,
    DelayMs,
    Entry,
    Items,
    Lock,
    Meta,
)
from vaylix_consul._core.fields import bad_body, duration_ms, json_of, record_of
from vaylix_consul._core.responses import HttpError, not_offered
from vaylix_protocol.consul_keys import SESSIONS as SESSIONS  # noqa: PLC0414

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

# A renewal needs a guard for each, and an ATOMIC has at most 256.
HELD_KEYS_MAX: Final = 250
# How long acquires wait if the node of a renewal fails after it has stored the mark.
_PRIORITY_MS: Final = 2000
_TTL_MS_MIN: Final = 10_000
_TTL_MS_MAX: Final = 24 * 3_600_000
# Consul ends a session after twice its TTL. Patroni and others halve their TTL for that reason.
_TTL_FACTOR: Final = 2
_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_Name = Annotated[str, msgspec.Meta(max_length=2048)]


class Session(msgspec.Struct, frozen=True):
    """What `@consul/sessions/ID` holds. A lifetime of 0 has no end.

    `creator` and `acquirers` are user names. Version 0.1 drops them from what it writes.
    """

    name: str
    node: str
    ttl: str
    lifetime_ms: Annotated[int, msgspec.Meta(ge=0, le=_TTL_FACTOR * _TTL_MS_MAX)]
    deletes_keys: bool
    delay_ms: DelayMs
    keys: Annotated[tuple[str, ...], msgspec.Meta(max_length=HELD_KEYS_MAX)] = ()
    creator: str = ""
    acquirers: tuple[str, ...] = ()

    def acquirer_by_key(self) -> dict[str, str]:
        """Return who has acquired each key; the name is empty if that is unknown."""
        return dict(zip_longest(self.keys, self.acquirers[: len(self.keys)], fillvalue=""))

    def with_keys(self, acquirer_by_key: Mapping[str, str]) -> Session:
        """Return the record with these keys."""
        return replace(self, keys=tuple(acquirer_by_key), acquirers=tuple(acquirer_by_key.values()))

    def shown(self, item: vtp.Item) -> dict[str, object]:
        """Return the JSON object of the session that is stored in `item`."""
        return {
            "ID": item.key.removeprefix(SESSIONS).decode(),
            "Name": self.name,
            "Node": self.node,
            "LockDelay": self.delay_ms * 10**6,
            "Behavior": "delete" if self.deletes_keys else "release",
            "TTL": self.ttl,
            "NodeChecks": [],
            "ServiceChecks": None,
            "CreateIndex": item.revision,
            "ModifyIndex": item.revision,
        }


class _Wanted(msgspec.Struct, frozen=True):
    name: _Name = ""
    node: _Name = ""
    ttl: str = ""
    behavior: str = ""
    # msgspec 0.19 raises SystemError if it converts a huge integer to a float.
    lockdelay: str | int | float = "15s"
    checks: tuple[str, ...] = ()
    nodechecks: tuple[str, ...] = ()
    servicechecks: tuple[object, ...] = ()


def record_name(session_id: str) -> bytes:
    """Return the stored key of a session. All malformed ids share one that is never written."""
    return SESSIONS + (session_id.encode() if _ID.fullmatch(session_id) else b"invalid")


def priority_name(session_id: str) -> bytes:
    """Return the stored key of the priority mark of a session."""
    return record_name(session_id) + "␛priority".encode()


def priority_claim(name: bytes) -> vtp.Atomic:
    """Return the write that stores a priority mark."""
    return vtp.Atomic((), (vtp.Set(name, b""), vtp.ExpireMs(name, _PRIORITY_MS)))


def new_session(body: bytes, node: str, creator: str = "") -> Session:
    """Return the session that a request asks for."""
    content = json_of(body) if body.strip() else None
    wanted = _Wanted() if content is None else record_of(content, _Wanted)
    # Clients name the check of the agent by default.
    if wanted.servicechecks or {*wanted.checks, *wanted.nodechecks} - {"serfHealth"}:
        raise not_offered("health checks")
    # Consul answers the next two with 500, and Patroni relies on that.
    if wanted.behavior not in {"", "release", "delete"}:
        raise HttpError(500, "Invalid Behavior setting: use release or delete")
    ttl_ms = duration_ms(wanted.ttl or "0")
    if ttl_ms is None or (ttl_ms and not _TTL_MS_MIN <= ttl_ms <= _TTL_MS_MAX):
        raise HttpError(
            500, f"Invalid Session TTL '{wanted.ttl[:40]}', must be between [10s=24h0m0s]"
        )
    return Session(
        name=wanted.name,
        node=wanted.node or node,
        ttl=wanted.ttl,
        lifetime_ms=_TTL_FACTOR * ttl_ms,
        deletes_keys=wanted.behavior == "delete",
        delay_ms=_delay_ms(wanted.lockdelay),
        creator=creator,
    )


def _delay_ms(given: str | float) -> int:
    delay_ms: float | None
    if isinstance(given, str):
        delay_ms = duration_ms(given)
    else:
        # Small numbers are seconds, and others nanoseconds.
        delay_ms = given * 1000 if given < 1000 else given // 10**6
    if delay_ms is None:
        raise bad_body("LockDelay must be a duration such as 15s")
    return int(max(0, min(delay_ms, DELAY_MS_MAX)))


class Holdings(msgspec.Struct, frozen=True):
    """A session as it was read, with the keys that it holds and their stored items."""

    item: vtp.Item
    session: Session
    held: list[Entry]
    items: Items
    # False if only some of the keys are to be freed.
    may_end: bool = True

    def share_of(self, username: str, is_permitted: Callable[[bytes], bool]) -> Holdings:
        """Leave out the keys that other users have acquired, and that this user may not change.

        That is for the creator, and for a user who may change all keys of some acquirer. Anybody
        else has no part in the session, and gets all keys, so that the write is refused.
        """
        acquirers = self.session.acquirer_by_key()
        held = [(each, acquirers[each.key.decode()], is_permitted(each.key)) for each in self.held]
        denied = {name for _, name, permitted in held if not permitted}
        is_creator = username == self.session.creator
        if not is_creator and all(name in denied for _, name, _ in held):
            return self
        share = [each for each, name, permitted in held if permitted or name in {username, ""}]
        return replace(self, held=share, may_end=is_creator or len(share) == len(held))

    def renewal(self) -> vtp.Atomic:
        """Move all expiries. That keeps revisions, and works at the memory limit."""
        lifetime_ms = self.session.lifetime_ms
        guards: list[vtp.Guard] = [self._guard()]
        commands = [vtp.ExpireMs(self.item.key, lifetime_ms)]
        for entry in self.held:
            lock = self.items[entry.key + LOCK]
            # By value, so that writes to a held key cannot delay the renewal.
            guards.append(vtp.ValueGuard(lock.key, lock.value or b""))
            commands.append(vtp.ExpireMs(lock.key, lifetime_ms + entry.delay_ms))
            if self.session.deletes_keys:
                commands += [vtp.ExpireMs(entry.key + end, lifetime_ms) for end in (b"", META)]
        return vtp.Atomic(tuple(guards), tuple(commands))

    def destruction(self, *, may_store: bool) -> vtp.Atomic:
        """End the session, and begin the lock delays. The memory limit forbids to store."""
        guards = [self._guard()]
        commands: list[vtp.AtomicPart] = [vtp.Del((self.item.key,))] if self.may_end else []
        for entry in self.held:
            key, lock = entry.key, entry.key + LOCK
            guards.append(vtp.RevisionGuard(lock, self.items[lock].revision))
            if self.session.deletes_keys:
                commands.append(vtp.Del((key, key + META)))
            elif may_store:
                meta = Meta(entry.flags, entry.lock_index, was_held=False)
                commands.append(vtp.Set(key + META, encode(meta)))
            if entry.delay_ms and may_store:
                commands.append(vtp.Set(lock, encode(Lock("", 0))))
            commands.append(
                vtp.ExpireMs(lock, entry.delay_ms) if entry.delay_ms else vtp.Del((lock,))
            )
        return vtp.Atomic(tuple(guards), tuple(commands))

    def pruned(self) -> Session:
        """Return the record without the keys that the session holds no longer."""
        acquirers, keys = self.session.acquirer_by_key(), [each.key.decode() for each in self.held]
        return self.session.with_keys({key: acquirers[key] for key in keys})

    def _guard(self) -> vtp.RevisionGuard:
        return vtp.RevisionGuard(self.item.key, self.item.revision)
