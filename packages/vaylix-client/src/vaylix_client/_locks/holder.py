"""Finds out who holds a lock. It does no I/O itself.

A lock is held either through `Client.lock`, or by a Consul *session* on the server's HTTP port.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_client._commands.read_commands import ReadCommands
from vaylix_client._connection.steps import send
from vaylix_client._item import HOLDER_PATTERN
from vaylix_client.errors import PermissionDeniedError, QuotaExceededError
from vaylix_protocol.consul_keys import LOCK, SESSIONS, Lock

if TYPE_CHECKING:
    from vaylix_client._connection.steps import Steps
    from vaylix_client._item import Item

# No host name is longer.
_SHOWN_LENGTH_MAX: Final = 255
# Any client can write any value into the keys of the HTTP port.
_UNREADABLE: Final = (ValueError, msgspec.DecodeError, RecursionError)


class _Session(msgspec.Struct):
    name: str
    node: str


_DECODE_LOCK: Final = msgspec.json.Decoder(Lock).decode
_DECODE_SESSION: Final = msgspec.json.Decoder(_Session).decode


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """Describes the holder of a lock. An unknown field is `None`. `str()` is safe to print.

    - `host`, `pid`: the process that has called `Client.lock` with `identify=True`.
    - `value`: the value given to `Client.lock`. A lock with `host` and `pid` has none.
    - `session`, `session_name`: the id and name of the session that holds a lock of the HTTP port.
      `host` is then the node name that the session was created with.
    - `is_lock_delay`: that session has ended, and no client can acquire the lock until the
      session's waiting period, its *lock delay*, is over.
    - `ttl`: the seconds until the lock expires unless it is renewed; `None` if there is no limit.
    """

    host: str | None = None
    pid: int | None = None
    value: str | None = None
    session: str | None = None
    session_name: str | None = None
    is_lock_delay: bool = False
    ttl: float | None = None

    @classmethod
    def of(cls, item: Item) -> Holder | None:
        """Return the holder if `item` is a lock held through `Client.lock`, otherwise `None`.

        A lock of the HTTP port gives `None`, too, since another key records its holder.
        """
        if item.lock_value is None or item.value is None or item.ttl is None:
            return None
        if found := HOLDER_PATTERN.match(item.value):
            return cls(host=found[2].decode(errors="replace"), pid=int(found[1]), ttl=item.ttl)
        return cls(value=item.lock_value.decode(errors="backslashreplace"), ttl=item.ttl)

    def __str__(self) -> str:
        texts = {"session": self.session, "name": self.session_name, "host": self.host}
        texts["value"] = self.value
        parts = [f"{name} {text[:_SHOWN_LENGTH_MAX]!r}" for name, text in texts.items() if text]
        if self.is_lock_delay:
            parts = ["the lock delay of an ended session"]
        parts = parts or ["a client that names no host (see identify=True)"]
        if self.pid:
            parts.append(f"process {self.pid}")
        return ", ".join([*parts, "no expiry" if self.ttl is None else f"{self.ttl:.1f} s left"])


def session_holder(companion: Item) -> Holder | None:
    """Return the holder that the item of `K␛lock` names."""
    try:
        lock = _DECODE_LOCK(companion.value or b"")
    except _UNREADABLE:
        return None
    ttl = None if companion.ttl is None else round(companion.ttl - lock.delay_ms / 1000, 3)
    if not lock.session or (ttl is not None and ttl <= 0):
        return Holder(is_lock_delay=True, ttl=companion.ttl)
    return Holder(session=lock.session, ttl=ttl)


def find_holder(item: Item) -> Steps[Holder | None]:
    """Return an operation, for `tools.run`, that finds who holds the lock on the key of `item`.

    Its result is `None` if the key is not locked. If the user may not read the record of a holding
    session, `host` and `session_name` are `None`.
    """
    if (holder := Holder.of(item)) is not None:
        return holder
    # A name without room for the suffix is no key of the HTTP port.
    with suppress(QuotaExceededError):
        holder = session_holder((yield from send(ReadCommands.read(item.key.encode() + LOCK))))
    if holder is None or holder.session is None:
        return holder
    if not item.exists:
        # Another port has deleted the key, which frees it.
        return None
    with suppress(PermissionDeniedError, QuotaExceededError, *_UNREADABLE):
        record = yield from send(ReadCommands.read(SESSIONS + holder.session.encode()))
        session = _DECODE_SESSION(record.value or b"")
        holder = replace(holder, host=session.node or None, session_name=session.name or None)
    return holder
