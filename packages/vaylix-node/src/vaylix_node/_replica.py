"""The user's state machine, and the rule for its exceptions.

A committed command cannot be taken back, and a node cannot know whether the others have failed at
it too, or what it has changed before. To go on would let replicas diverge. So the node stops.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import msgspec

from vaylix_node._errors import NodeStoppedError
from vaylix_node._messages import COMMANDS, CommandSequence
from vaylix_node._snapshot_format import read_snapshot
from vaylix_storage import SnapshotMeta
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from vaylix_storage import Batch
    from vaylix_storage.backend import SnapshotPort

_Result_co = TypeVar("_Result_co", covariant=True)
_decode_runs: Final = msgspec.msgpack.Decoder(list[CommandSequence]).decode
# To apply a command again takes about as long as to restore so many bytes.
_REPLAY_BYTES: Final = 64


class StateMachine(Protocol[_Result_co]):
    """The object that is replicated. Its methods are called on the event loop, one at a time.

    It must be empty when its node starts: the node restores the newest snapshot, if there is one,
    and applies the commands after it. Nothing but `apply` and `restore` may change it.
    """

    def apply(self, command: bytes, /) -> _Result_co:
        """Execute a committed command; the node that has proposed it returns the result.

        The change must depend only on the state and the command, not on a clock or on chance.
        An exception stops the node. To reject a command, return a value that says so.
        """

    def snapshot(self) -> bytes | Iterable[bytes]:
        """Return the whole state, as one `bytes` or as chunks of any size.

        Between two chunks other tasks run, and may read the state. Neither `apply` nor `restore`
        is called until the iterator is exhausted or closed.
        """

    def restore(self, snapshot: Any, /) -> None:  # noqa: ANN401 - whichever `snapshot` returns
        """Replace the whole state by the `bytes` of `snapshot`, or an iterator of its chunks."""


class Replica:
    """A state machine and its position in the log. Its methods raise `NodeStoppedError`."""

    def __init__(self, machine: StateMachine[object], snapshots: SnapshotPort) -> None:
        self.machine = machine
        self._snapshots = snapshots
        self.index = self.term = self._time_ms = 0
        # The size of the newest snapshot, and what it costs to replay the log after it.
        self.state_bytes = self.log_bytes = 0

    def describe(self, now_ms: int) -> SnapshotMeta:
        """Return the header for a snapshot of the present state."""
        return SnapshotMeta(self.index, self.term, self._time_ms, now_ms)

    def apply(self, batch: Batch, on_applied: Callable[[CommandSequence, list[Any]], None]) -> None:
        """Apply the next batch, and report the results of each run."""
        apply = self.machine.apply
        for run in _decode_runs(batch.payload) if batch.kind == COMMANDS else ():
            results: list[object] = []
            try:
                for command in run.commands:
                    results.append(apply(command))  # noqa: PERF401 - earlier results still count
            except BaseException as error:
                raise NodeStoppedError(
                    f"`apply` has raised {error!r} for a committed command (in the entries "
                    f"{batch.first_index} to {batch.last_index} of the log), so this node has "
                    "stopped. Nothing is lost, and each start applies the command again: correct "
                    "`apply` or remove the cause, and start the node with a new state machine"
                ) from error
            finally:
                on_applied(run, results)
        self.index, self.term, self._time_ms = batch.last_index, batch.term, batch.timestamp_ms
        self.log_bytes += len(batch.payload) + _REPLAY_BYTES * (batch.count + 1)

    def restore(self) -> bytes:
        """Load the newest snapshot, if there is one; return its `Start.restored_entry`."""
        source = self._snapshots.open_current()
        if source is None:
            return b""
        self.state_bytes = self.log_bytes = 0

        def blocks() -> Iterable[bytes]:
            for _, block in source.chunks():
                self.state_bytes += len(block)
                yield block

        with closing(source):
            entry, snapshot = read_snapshot(iter(blocks()))
            try:
                self.machine.restore(snapshot)
            except StorageError:
                raise
            except BaseException as error:
                raise NodeStoppedError(
                    f"`restore` has raised {error!r}, so this node has stopped. Nothing is lost: "
                    "correct `restore`, and start the node with a new state machine"
                ) from error
        meta = source.meta
        self.index, self.term, self._time_ms = meta.index, meta.term, meta.timestamp_ms
        return entry
