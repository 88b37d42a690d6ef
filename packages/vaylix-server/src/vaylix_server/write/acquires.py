"""Finds the acquires of locks in a run, and lets one fail."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from vaylix_protocol.consul_keys import ticket_of
from vaylix_storage.commands import Atomic, Bounded, RevisionGuard, Set

if TYPE_CHECKING:
    from collections.abc import Container

    from vaylix_server.write.run import Run


_ATOMIC_TAG: Final = int(Atomic.__struct_config__.tag or 0)
_NO_REVISION: Final = 2**63 - 1


def acquires_of(run: Run, keys: Container[bytes]) -> list[tuple[int, bytes, int]]:
    """Return the position, key and ticket of each ATOMIC that sets one of these keys."""
    span = run.span
    found: list[tuple[int, bytes, int]] = []
    if span is None or _ATOMIC_TAG in span.tags():
        for position, command in enumerate(run.commands if span is None else span.commands()):
            inner = command.command if isinstance(command, Bounded) else command
            if isinstance(inner, Atomic):
                writes = [each for each in inner.commands if isinstance(each, Set)]
                found += [(position, w.key, ticket_of(w.value)) for w in writes if w.key in keys]
    return found


def make_fail(run: Run, position: int, key: bytes) -> None:
    """Let the guard of an acquire fail. So it keeps its order, and its outcome can be recovered."""
    run.spell_out()
    command = run.commands[position]
    inner = command.command if isinstance(command, Bounded) else command
    assert isinstance(inner, Atomic)
    never = RevisionGuard(key, _NO_REVISION)
    atomic = replace(inner, guards=tuple([never if g.key == key else g for g in inner.guards]))
    failing = replace(command, command=atomic) if isinstance(command, Bounded) else atomic
    for commands in (run.commands, run.logged):
        commands[:] = [failing if each is command else each for each in commands]
