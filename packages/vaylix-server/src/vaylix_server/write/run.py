"""What a session submits to the write path: a run of commands, and who wants its outcome."""

from __future__ import annotations

import asyncio
import time
from math import inf
from typing import TYPE_CHECKING, Final, Protocol

from vaylix_server.state.keyspace_payload import encode_items
from vaylix_storage.commands import Bounded, ExecEach
from vaylix_storage.operations import OPERATIONS, is_write

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_protocol import ErrorReply
    from vaylix_server.access import AccessCommand, KeyCover, Principal
    from vaylix_server.state.maintenance import SetMaintenance
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.write.origins import Origin
    from vaylix_server.write.run_cursor import RunCursor
    from vaylix_storage import Keyspace
    from vaylix_storage.commands import Command
    from vaylix_storage.encoded import Span


# The types of log commands by their tags.
KINDS: Final[dict[object, type[object]]] = {kind.__struct_config__.tag: kind for kind in OPERATIONS}
# Never changed. They spare a run of the native path its lists.
_NO_IDS: Final[list[bytes]] = []
_NO_COMMANDS: Final[list[Command]] = []
_NO_POSITIONS: Final[list[int]] = []
NO_DEADLINE: Final[float] = inf


class RunOwner(Protocol):
    """The session behind a run. Both calls come once per run, in the order of submission."""

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        """Receive the results, one for each command; replies are sent when `flush` is called.

        There are none if the run has `encoded_results`.
        """

    def fail(self, run: Run, reply: ErrorReply) -> None:
        """Receive the one error that answers every write of the run."""

    def flush(self) -> None:
        """Send what `settle` and `fail` have prepared."""


class Run:
    """Commands of one connection, in order. `payload_bytes` is what they took on the wire.

    `commands` are applied; `logged` are those of them that change something. They are one and the
    same list unless a read stands among them. On the native path `span` holds the commands and the
    lists are empty, until `spell_out` fills them. A run with a `change` of users, roles or cluster
    maintenance holds nothing else.
    """

    __slots__ = (
        "_span_count",
        "_span_logged_count",
        "access_revision",
        "change",
        "commands",
        "cursor",
        "deadline",
        "encoded_results",
        "first",
        "is_pipeline_aborted",
        "is_served",
        "logged",
        "origin",
        "owner",
        "payload_bytes",
        "principal",
        "readable",
        "refusal",
        "refused",
        "request_ids",
        "reservation_id",
        "span",
        "started",
        "stream",
        "stream_number",
        "username",
        "value_bytes",
        "watchers",
        "weight",
    )

    def __init__(self, owner: RunOwner, principal: Principal, started: float = 0.0) -> None:
        self.owner = owner
        self.principal = principal
        # For the audit log, which also names users whose rights no role gives.
        self.username: str | None = None
        # The keys that its listings may name; None if there are none.
        self.readable: KeyCover | None = None
        self.request_ids = _NO_IDS
        self.commands = self.logged = _NO_COMMANDS
        self.span: Span | None = None
        # Copies: they are needed often, and to ask the native module is a lookup by name.
        self._span_count = self._span_logged_count = 0
        # What the span has returned, unless a command has failed.
        self.encoded_results = b""
        # Instead of `request_ids`: who encodes the replies, and the index of the first there.
        self.cursor: RunCursor | None = None
        self.first = 0
        self.change: AccessCommand | SetMaintenance | None = None
        # Callbacks for the result of the command at that position.
        self.watchers: Sequence[tuple[int, Callable[[Outcome], None]]] = ()
        self.payload_bytes = 0
        self.started = started or time.monotonic()
        # What the owner charges itself for the run until it is settled; its own unit.
        self.weight = 0
        # The large values that it will return, as far as its owner counts them.
        self.value_bytes = 0
        # Set by `ServePath`: the state of users and roles under which it was admitted, and that a
        # refusal by a deposed leader is not its answer.
        self.access_revision = 0
        self.is_served = False
        # An earlier write of its connection has failed, so it must not go to another leader.
        self.is_pipeline_aborted = False
        # Not 0 for the repeated attempts of one ATOMIC; see `reservations`.
        self.reservation_id = 0
        # The monotonic time by which its port has to answer it.
        self.deadline = NO_DEADLINE
        # Its source in the log: the origin, and on a leader the stream that has forwarded it.
        self.origin: Origin | None = None
        self.stream = self.stream_number = 0
        # The positions of forwarded commands that the leader has taken out.
        self.refused = _NO_POSITIONS
        # Set if its batch was made without it.
        self.refusal: ErrorReply | None = None

    @property
    def count(self) -> int:
        """How many commands there are."""
        return len(self.commands) if self.span is None else self._span_count

    @property
    def logged_count(self) -> int:
        """How many of them are logged."""
        return len(self.logged) if self.span is None else self._span_logged_count

    def hold(
        self, span: Span, count: int, write_count: int, cursor: RunCursor | None, first: int
    ) -> None:
        """Hold commands of the native path, and nothing else."""
        self.span, self._span_count, self._span_logged_count = span, count, write_count
        self.cursor, self.first = cursor, first
        self.payload_bytes = span.payload_bytes

    def log_whole_span(self, size_bytes: int) -> None:
        """Log the reads of the span, too. `size_bytes` is the size of all its commands."""
        self._span_logged_count = self._span_count
        self.payload_bytes = max(self.payload_bytes, size_bytes)

    def encode_logged(self) -> bytes:
        """Return the logged commands, as items of the array that the log holds."""
        span = self.span
        if span is None:
            return encode_items(self.logged)
        return span.encoded() if self._span_logged_count == self._span_count else span.logged()

    def spell_out(self) -> None:
        """Hold the commands of the native path as objects, like any other."""
        span, self.span = self.span, None
        if span is None:
            return
        self.encoded_results = b""
        self.commands = self.logged = span.commands()
        if self._span_logged_count < self._span_count:
            self.logged = [command for command in self.commands if is_write(command)]

    def execute(self, keyspace: Keyspace, now_ms: int) -> Sequence[Outcome]:
        """Carry out the commands, and return what `RunOwner.settle` gets."""
        if self.span is None:
            return keyspace.apply(self.commands, now_ms, want_results=True)
        results = self.span.execute(keyspace, now_ms)
        if not isinstance(results, bytes):
            return results
        self.encoded_results = results
        return ()

    @property
    def last_kind(self) -> type[object]:
        """The type of the last command."""
        span = self.span
        return type(unbounded(self.commands[-1])) if span is None else KINDS[span.last_tag]

    def kinds(self) -> dict[type[object], int]:
        """Return how many commands there are of each type, with the parts of `ExecEach`."""
        if self.span is not None:
            tags = self.span.tags()
            return {KINDS[tag]: tags.count(tag) for tag in set(tags)}
        counts: dict[type[object], int] = {}
        for command in self.commands:
            inner = command.command if isinstance(command, Bounded) else command
            for each in (*inner.commands, inner) if isinstance(inner, ExecEach) else (inner,):
                counts[type(each)] = counts.get(type(each), 0) + 1
        return counts

    def joined_ids(self) -> bytes:
        """Return the request ids of the commands, one behind the other."""
        if self.cursor is None:
            return b"".join(self.request_ids)
        return b"".join([each[0] for each in self.cursor.request_ids(self.first, self.count)])

    def watch(self, callback: Callable[[Outcome], None] | None) -> None:
        """Call `callback`, unless it is None, with the result of the last added command."""
        if callback is not None:
            self.watchers = (*self.watchers, (len(self.commands) - 1, callback))

    def add_write(self, request_id: bytes, command: Command, command_bytes: int) -> None:
        """Append a command that is logged."""
        self._append(request_id, command)
        if self.logged is not self.commands:
            self.logged.append(command)
        self.payload_bytes += command_bytes

    def add_read(self, request_id: bytes, command: Command) -> None:
        """Append a command that is applied in order but not logged."""
        if self.logged is self.commands:
            self.logged = self.commands.copy()
        self._append(request_id, command)

    def _append(self, request_id: bytes, command: Command) -> None:
        if self.commands is _NO_COMMANDS:
            self.request_ids, self.commands = [], []
            if self.logged is _NO_COMMANDS:
                self.logged = self.commands
        self.request_ids.append(request_id)
        self.commands.append(command)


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


class NoOwner(FutureOwner):
    """Owns a run whose client has its answer already. Such a run is never sent again."""


def fail_overdue(runs: list[Run], now: float, reply: ErrorReply) -> None:
    """Answer the runs whose deadline has passed. They stay in their path, for no client."""
    owners: dict[RunOwner, None] = {}
    for run in runs:
        if run.deadline <= now and not isinstance(run.owner, NoOwner):
            owner, run.owner = run.owner, NoOwner()
            owner.fail(run, reply)
            owners[owner] = None
    for owner in owners:
        owner.flush()


def unbounded(command: Command) -> Command:
    """Return a command without the bound on its reply."""
    return command.command if isinstance(command, Bounded) else command
