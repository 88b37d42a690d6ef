"""What a session submits to the write path: a run of commands, and who wants its outcome."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Protocol

from vaylix_protocol import PLAIN_SET_BYTES, GetRun
from vaylix_storage.commands import Bounded, Get, Set

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_protocol import ErrorReply, SetRun
    from vaylix_server.access import AccessCommand, KeyCover, Principal
    from vaylix_server.plain_requests import PlainRun
    from vaylix_server.state.machine import Outcome
    from vaylix_server.state.maintenance import SetMaintenance
    from vaylix_storage.commands import Command

__all__ = ["FutureOwner", "Run", "RunOwner", "payload_bytes"]


class RunOwner(Protocol):
    """The session behind a run. Both calls come once per run, in the order of submission."""

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        """Receive the results, one for each command; replies are sent when `flush` is called.

        Where `run.native` did the work, they are what its `apply_all` has returned.
        """

    def fail(self, run: Run, reply: ErrorReply) -> None:
        """Receive the one error that answers every write of the run."""

    def flush(self) -> None:
        """Send what `settle` and `fail` have prepared."""


class Run:
    """Commands of one connection, in order. `payload_bytes` is what they took on the wire.

    `commands` are applied; `logged` are those of them that change something. They are one and the
    same list unless a read stands among them. Where the commands are those of one `SetRun`, it is
    `set_run`: columns are applied quicker than commands. Where the native module has decoded the
    requests, `native` holds them and the lists are empty, until `spell_out` fills them. A run with
    a `change` of users, roles or cluster maintenance holds nothing else.
    """

    __slots__ = (
        "_native_count",
        "_native_set_count",
        "access_revision",
        "change",
        "commands",
        "is_behind_gap",
        "is_served",
        "logged",
        "native",
        "owner",
        "payload_bytes",
        "principal",
        "readable",
        "request_ids",
        "set_run",
        "started",
        "username",
        "watchers",
        "weight",
    )

    def __init__(self, owner: RunOwner, principal: Principal) -> None:
        self.owner = owner
        self.principal = principal
        # For the audit log, which also names users whose rights no role gives.
        self.username: str | None = None
        # The keys that its listings may name; None if there are none.
        self.readable: KeyCover | None = None
        self.request_ids: list[bytes] = []
        self.commands: list[Command] = []
        self.logged: list[Command] = self.commands
        self.set_run: SetRun | None = None
        self.native: PlainRun | None = None
        # Copies: they are needed often, and to ask the native module is a lookup by name.
        self._native_count = self._native_set_count = 0
        self.change: AccessCommand | SetMaintenance | None = None
        # Callbacks for the result of the command at that position.
        self.watchers: Sequence[tuple[int, Callable[[Outcome], None]]] = ()
        self.payload_bytes = 0
        self.started = time.monotonic()
        # What the owner charges itself for the run until it is settled; its own unit.
        self.weight = 0
        # Set by `ServePath`: the state of users and roles under which it was admitted, and that a
        # refusal by a deposed leader is not its answer.
        self.access_revision = 0
        self.is_served = False
        # An earlier write of its connection has failed, so it must not go to another leader.
        self.is_behind_gap = False

    @property
    def count(self) -> int:
        """How many commands there are."""
        return len(self.commands) if self.native is None else self._native_count

    @property
    def logged_count(self) -> int:
        """How many of them change something."""
        return len(self.logged) if self.native is None else self._native_set_count

    def spell_out(self) -> None:
        """Hold the commands of the native module like any other."""
        native, self.native = self.native, None
        if native is None:
            return
        self.payload_bytes = 0
        for part in native.runs():
            if isinstance(part, GetRun):
                self.add_gets(part)
            else:
                self.add_sets(part)

    @property
    def last_kind(self) -> type[object]:
        """The type of the last command."""
        if self.native is not None:
            return Set if self.native.ends_with_set else Get
        return _kind_of(self.commands[-1])

    def kinds(self) -> dict[type[object], int]:
        """Return how many commands there are of each type."""
        if self.native is not None or self.set_run is not None:
            return {Set: self.logged_count, Get: self.count - self.logged_count}
        counts: dict[type[object], int] = {}
        for command in self.commands:
            kind = _kind_of(command)
            counts[kind] = counts.get(kind, 0) + 1
        return counts

    def watch(self, callback: Callable[[Outcome], None] | None) -> None:
        """Call `callback`, unless it is None, with the result of the last added command."""
        if callback is not None:
            self.watchers = (*self.watchers, (len(self.commands) - 1, callback))

    def add_write(self, request_id: bytes, command: Command, command_bytes: int) -> None:
        """Append a command that is logged."""
        self.set_run = None
        self.request_ids.append(request_id)
        self.commands.append(command)
        if self.logged is not self.commands:
            self.logged.append(command)
        self.payload_bytes += command_bytes

    def add_sets(self, sets: SetRun) -> int:
        """Append SETs; return what they took on the wire."""
        self.set_run = None if self.commands else sets
        self.request_ids += sets.request_ids
        commands = list(map(Set, sets.keys, sets.values))
        self.commands += commands
        if self.logged is not self.commands:
            self.logged += commands
        sets_bytes = payload_bytes(sets)
        self.payload_bytes += sets_bytes
        return sets_bytes

    def add_native(self, native: PlainRun, count: int, set_count: int) -> None:
        """Hold requests that the native module has decoded, and nothing else."""
        assert not self.commands
        self.native = native
        self._native_count, self._native_set_count = count, set_count
        self.payload_bytes = native.payload_bytes

    def add_gets(self, gets: GetRun) -> None:
        """Append GETs that are applied in order but not logged."""
        self._log_apart()
        self.request_ids += gets.request_ids
        self.commands += map(Get, gets.keys)

    def add_read(self, request_id: bytes, command: Command) -> None:
        """Append a command that is applied in order but not logged."""
        self._log_apart()
        self.request_ids.append(request_id)
        self.commands.append(command)

    def _log_apart(self) -> None:
        """Keep what is logged in a list of its own: what comes now is not."""
        self.set_run = None
        if self.logged is self.commands:
            self.logged = self.commands.copy()


class FutureOwner:
    """Owns one run that belongs to no session; `outcome` is its results, or why it failed."""

    def __init__(self) -> None:
        self.outcome: asyncio.Future[Sequence[Outcome] | ErrorReply] = (
            asyncio.get_running_loop().create_future()
        )

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        """Take the results."""
        del run
        if not self.outcome.done():
            self.outcome.set_result(results)

    def fail(self, run: Run, reply: ErrorReply) -> None:
        """Take the error."""
        del run
        if not self.outcome.done():
            self.outcome.set_result(reply)

    def flush(self) -> None:
        """Do nothing: the future is resolved already."""


def _kind_of(command: Command) -> type[object]:
    return type(command.command if isinstance(command, Bounded) else command)


def payload_bytes(run: SetRun) -> int:
    """Return what all SETs of a run took on the wire."""
    total = PLAIN_SET_BYTES * len(run.keys)
    for key in run.keys:
        total += len(key)
    for value in run.values:
        total += len(value)
    return total
