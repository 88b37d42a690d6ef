"""The user's state machine, and the rule for its exceptions.

A committed command cannot be taken back, and a node cannot know whether the others have failed at
it too, or what it has changed before. To go on would let replicas diverge. So the node stops.
"""

from __future__ import annotations

from contextlib import closing
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import msgspec

from vaylix_node._errors import DirectoryError, NodeStoppedError
from vaylix_node._machine import PersistentStateMachine, StateMachine
from vaylix_node._messages import COMMANDS, CommandSequence
from vaylix_node._snapshot_format import read_command_index, read_state
from vaylix_node.internal.raft.driver import SLICE_SECONDS
from vaylix_storage import SnapshotMeta
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_storage import Batch
    from vaylix_storage.backend import Storage

    _OnApplied = Callable[[CommandSequence, list[Any]], None]

_decode_runs: Final = msgspec.msgpack.Decoder(list[CommandSequence]).decode
# To apply a command again takes about as long as to restore so many bytes.
_REPLAY_BYTES: Final = 64


class Replica:
    """A state machine and its position in the log. Its methods raise `NodeStoppedError`."""

    def __init__(
        self, machine: StateMachine[object] | PersistentStateMachine[object], storage: Storage
    ) -> None:
        self.machine = machine
        self._storage = storage
        self._takes_index = isinstance(machine, PersistentStateMachine)
        # A persistent machine had the commands up to this index at the start.
        self.stored_index = _read_stored_index(machine, storage)
        # The rest of a batch that is applied in part.
        self._steps: Iterator[bool] | None = None
        # The time until the next yield. It spans batches, since one turn may bring thousands.
        self._remaining_seconds = SLICE_SECONDS
        self.index = self.term = self._time_ms = 0
        # Of the last command. Entries of Raft may follow it, which the machine never sees.
        self.command_index = 0
        # The size of the newest snapshot, and what it costs to replay the log after it.
        self.state_bytes = self.log_bytes = 0

    def describe(self, now_ms: int) -> SnapshotMeta:
        """Return the header for a snapshot of the present state."""
        return SnapshotMeta(self.index, self.term, self._time_ms, now_ms)

    def apply(self, batch: Batch, on_applied: _OnApplied) -> bool:
        """Apply the next batch, or go on with it; return True if the time has run out first.

        `on_applied` gets a run and all of its results so far, once or several times.
        """
        steps = self._steps or self._apply_in_steps(batch, on_applied)
        has_yielded = next(steps, False)
        self._steps = steps if has_yielded else None
        return has_yielded

    def end_turn(self) -> None:
        """Renew the time budget, since a needless yield would split the callers of a batch."""
        self._remaining_seconds = SLICE_SECONDS

    def _apply_in_steps(self, batch: Batch, on_applied: _OnApplied) -> Iterator[bool]:
        apply: Callable[..., object] = self.machine.apply
        deadline, index = monotonic() + self._remaining_seconds, batch.first_index
        takes_index = self._takes_index
        is_new = batch.kind == COMMANDS and batch.last_index > self.stored_index
        for run in _decode_runs(batch.payload) if is_new else ():
            results: list[object] = []
            for command in run.commands:
                if monotonic() >= deadline:
                    on_applied(run, results)
                    yield True
                    deadline = monotonic() + SLICE_SECONDS
                try:
                    if not takes_index:
                        results.append(apply(command))
                    # No caller waits for a stored command: it is of an earlier start.
                    elif index > self.stored_index:
                        results.append(apply(command, index))
                except BaseException as error:
                    on_applied(run, results)
                    raise NodeStoppedError(
                        f"`apply` has raised {error!r} for a committed command (entry {index} of "
                        "the log), so this node has stopped. Nothing is lost, and each start "
                        "applies the command again: correct `apply` or remove the cause, and start "
                        "the node with a new state machine"
                    ) from error
                index += 1
            on_applied(run, results)
        self._remaining_seconds = deadline - monotonic()
        self.index, self.term, self._time_ms = batch.last_index, batch.term, batch.timestamp_ms
        if batch.kind == COMMANDS:
            self.command_index = batch.last_index
        self.log_bytes += len(batch.payload) + _REPLAY_BYTES * (batch.count + 1)

    def restore(self) -> bytes:
        """Load the newest snapshot, if there is one; return its `Start.restored_entry`."""
        source = self._storage.snapshots.open_current()
        if source is None:
            return b""
        self.state_bytes = self.log_bytes = 0

        def read_blocks() -> Iterator[bytes]:
            for _, block in source.chunks():
                self.state_bytes += len(block)
                yield block

        meta, machine, self._steps = source.meta, self.machine, None
        with closing(source):
            blocks = read_blocks()
            entry = next(blocks)
            try:
                if not isinstance(machine, PersistentStateMachine):
                    machine.restore(read_state(blocks))
                elif self.stored_index < read_command_index(entry, meta.index):
                    machine.restore(read_state(blocks), meta.index)
            except StorageError:
                raise
            except BaseException as error:
                raise NodeStoppedError(
                    f"`restore` has raised {error!r}, so this node has stopped. Nothing is lost: "
                    "correct `restore`, and start the node with a new state machine"
                ) from error
        # Of a snapshot that was not read, only the compressed size is known.
        assert self._storage.disk is not None
        self.state_bytes = max(self.state_bytes, self._storage.disk.snapshot_bytes)
        self.command_index = read_command_index(entry, meta.index)
        self.index, self.term, self._time_ms = meta.index, meta.term, meta.timestamp_ms
        return entry


def _read_stored_index(machine: object, storage: Storage) -> int:
    if not isinstance(machine, PersistentStateMachine):
        return 0
    index = machine.applied_index()
    if type(index) is not int or index < 0:
        raise TypeError(f"`applied_index` must return an int from 0 on, not {index!r}")
    # A command is on the disk of a node before that node applies it.
    if index > storage.log.last_index:
        raise DirectoryError(
            f"the state machine has applied entry {index}, but the log ends with entry "
            f"{storage.log.last_index}, so its state is from another directory",
            "give the node the directory of that state, or an empty state machine",
        )
    return index
