"""ATOMIC: its guards and commands become one log command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, error_reply
from vaylix_server.commands.actions import Action, Read, Submit
from vaylix_server.commands.handlers import data, engine
from vaylix_server.commands.spec import DataCommand, Records
from vaylix_storage import commands as log
from vaylix_storage import request_digest
from vaylix_storage.operations import is_write, keys_of, returns_data

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.commands.caller import Caller


def _guard(guard: vtp.Guard) -> log.Guard:
    if isinstance(guard, vtp.RevisionGuard):
        return log.RevisionGuard(guard.key, guard.revision, guard.expires_at_ms)
    return log.ValueGuard(guard.key, guard.value)


def _expire(part: vtp.ExpireMs) -> log.Expire | log.ExpireAt:
    return (log.ExpireAt if part.is_absolute else log.Expire)(part.key, part.ms)


_TRANSLATIONS: Final[dict[object, Callable[[Any], Any]]] = {
    kind: each.translate for kind, each in data.COMMANDS.items() if isinstance(each, DataCommand)
}
_TRANSLATIONS[vtp.ExpireMs] = _expire


def logged_part(part: vtp.AtomicPart) -> log.AtomicPart:
    """Translate a command within ATOMIC."""
    logged: log.AtomicPart = _TRANSLATIONS[type(part)](part)
    return logged


def _translate(command: vtp.Atomic) -> log.Atomic:
    """Translate ATOMIC; the digest needs the user, and is added once the request is admitted."""
    once = None if command.once is None else log.Once(command.once.key, command.once.ttl_ms, b"")
    parts = tuple([logged_part(part) for part in command.commands])
    return log.Atomic(tuple([_guard(guard) for guard in command.guards]), parts, once)


def _fault(command: log.Atomic, once: log.Once) -> str | None:
    """Return why ONCE cannot be used with this request, and what to do; None if it can."""
    if not once.ttl_ms:
        return "the once key has a lifetime of 0 ms; let it live longer than the client retries"
    if keys_of(command).count(once.key) > 1:
        name = once.key.decode(errors="replace")
        return f"a guard or command names the once key '{name}'; use a key of its own"
    for number, part in enumerate(command.commands, 1):
        if returns_data(part):
            return (
                f"command {number} ({type(part).__name__.upper()}) returns a stored value, which "
                "ONCE cannot record; read it with another request"
            )
    return None


def _atomic(caller: Caller, command: log.Command, payload_bytes: int) -> Action:
    assert isinstance(command, log.Atomic)
    if command.once is not None:
        fault = _fault(command, command.once)
        if fault is not None:
            return error_reply(ErrorCode.INVALID_ATOMIC, detail=fault)
        digest = request_digest(caller.login.username, command.guards, command.commands)
        once = msgspec.structs.replace(command.once, digest=digest)
        command = msgspec.structs.replace(command, once=once)
    return Submit(command, payload_bytes) if is_write(command) else Read(command)


COMMANDS: Final[Records] = {
    vtp.Atomic: data.data(
        log.Atomic, _translate, handle=_atomic, with_engine=engine.needing_revisions(_atomic)
    )
}
