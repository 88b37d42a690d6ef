"""Finds the acquires and releases of locks in a run, and lets an acquire fail."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from vaylix_server.write.run import unbounded
from vaylix_storage.commands import Atomic, Bounded, RevisionGuard

if TYPE_CHECKING:
    from vaylix_server.write.run import Run


_ATOMIC_TAG: Final = int(Atomic.__struct_config__.tag or 0)
_NO_REVISION: Final = 2**63 - 1


def atomics_of(run: Run) -> list[Atomic]:
    """Return the ATOMICs of a run. A run of the native path is decoded only if it has one."""
    span = run.span
    if span is not None and _ATOMIC_TAG not in span.tags():
        return []
    commands = map(unbounded, run.commands if span is None else span.commands())
    return [each for each in commands if isinstance(each, Atomic)]


def make_fail(run: Run, acquire: Atomic, key: bytes) -> None:
    """Let the guard of an acquire fail. So it keeps its order, and its outcome can be recovered."""
    never = RevisionGuard(key, _NO_REVISION)
    failing = replace(acquire, guards=tuple([never if g.key == key else g for g in acquire.guards]))
    run.spell_out()
    # No write has caused this conflict, so none should be held back for the next attempt.
    run.reservation_id = 0
    for old in [each for each in run.commands if unbounded(each) == acquire]:
        # Both lists get one object, since `sources` compares them by identity.
        new = replace(old, command=failing) if isinstance(old, Bounded) else failing
        for commands in (run.commands, run.logged):
            commands[:] = [new if each is old else each for each in commands]
