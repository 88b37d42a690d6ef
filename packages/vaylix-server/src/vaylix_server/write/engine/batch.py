"""A batch for a data engine: the commands of one call, within limits, and the keys that they name.

A run may be spread over several batches. A command never is, so a transaction stays atomic.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage.operations import keys_of, value_keys_of

if TYPE_CHECKING:
    from vaylix_protocol import ErrorReply
    from vaylix_server.interfaces import TrackedChange
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.write.run import Run
    from vaylix_storage.commands import Command


# Of the requests. The flow control of its session bounds a single run.
BATCH_BYTES_MAX: Final = 1024 * 1024


class Submitted:
    """A run, its number, and the state of users and roles under which it was admitted."""

    __slots__ = ("access_revision", "batched_count", "number", "outcomes", "run")

    def __init__(self, number: int, access_revision: int, run: Run) -> None:
        self.number = number
        self.access_revision = access_revision
        self.run = run
        # How many of its commands were put into batches, and the outcomes of those that have one.
        self.batched_count = 0
        self.outcomes: list[Outcome] = []


class Batch:
    """Commands that are carried out together. It has results once the engine has shown its data."""

    def __init__(self) -> None:
        self.commands: list[Command] = []
        # The run of each command.
        self.sources: list[Submitted] = []
        self.keys: dict[bytes, None] = {}
        # The keys whose stored values the commands use.
        self.value_keys: set[bytes] = set()
        # The positions of the commands that take a new revision: the first, and each that names a
        # key again. Revisions need to differ only for one key, and the engine has to supply each.
        self.revision_starts: list[int] = []
        self._payload_bytes = 0
        # When the engine was called, by the loop's clock.
        self.asked_ms = 0
        # Of the shared users then; None if the engine cannot keep any.
        self.shared_revision: int | None = None
        # None for a batch that only reads.
        self.change: TrackedChange | None = None
        # The answer to its writes, if only its reads are carried out.
        self.write_refusal: ErrorReply | None = None
        # By its latest attempt.
        self.changed_keys: tuple[bytes, ...] = ()
        self.attempts = 0
        # Whether it was given up after too many conflicts.
        self.is_contended = False
        self.results: list[Outcome] = []

    def take(self, submitted: Submitted, commands_max: int, keys_max: int) -> bool:
        """Add the next commands of a run as far as they fit; return whether none is left.

        An empty batch takes a command of any size.
        """
        commands = submitted.run.commands
        self._payload_bytes += submitted.run.payload_bytes
        if self.commands and self._payload_bytes > BATCH_BYTES_MAX:
            return False
        while submitted.batched_count < len(commands):
            command = commands[submitted.batched_count]
            if self.commands and not self._has_room(command, commands_max, keys_max):
                return False
            self._add(submitted, command)
            submitted.batched_count += 1
        return True

    def halves(self) -> tuple[Batch, Batch]:
        """Return two new batches with the commands of this one, in order."""
        assert len(self.commands) > 1
        middle = len(self.commands) // 2
        return self._part(0, middle), self._part(middle, len(self.commands))

    def refusing_writes(self, refusal: ErrorReply) -> Batch:
        """Return a new batch with the same commands, of which only the reads are carried out."""
        batch = self._part(0, len(self.commands))
        batch.write_refusal = refusal
        return batch

    def _part(self, start: int, end: int) -> Batch:
        part = Batch()
        part.write_refusal = self.write_refusal
        for position in range(start, end):
            part._add(self.sources[position], self.commands[position])
        return part

    def _has_room(self, command: Command, commands_max: int, keys_max: int) -> bool:
        count = len(self.keys)
        for key in keys_of(command):
            if key not in self.keys:
                count += 1
        return count <= keys_max and len(self.commands) < commands_max

    def _add(self, source: Submitted, command: Command) -> None:
        keys = keys_of(command)
        if not self.commands or not self.keys.keys().isdisjoint(keys):
            self.revision_starts.append(len(self.commands))
        self.commands.append(command)
        self.sources.append(source)
        for key in keys:
            self.keys[key] = None
        self.value_keys.update(value_keys_of(command))
