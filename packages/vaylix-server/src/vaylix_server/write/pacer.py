"""Decides when a batch begins, and whether the event loop may sync it.

These are heuristics for speed. No answer of the pacer affects durability or the order of writes.

A small batch waits for further turns while each brings more of the recent writers, who would
otherwise settle into two groups with a sync for each.

A large batch may begin mid-turn. Say that reading and answering everybody takes the loop C,
and a sync takes S. One batch of all costs S + C; two that alternate, one syncing while the loop
serves the other, cost max(2 S, C), which is less when S < C. Reading is about half of C, so a batch
begins once the loop has been gathering it for S / 2, which never happens on a disk for which that
would be wrong.

A sync on the loop saves the hand-off to the log thread, but all clients wait for it. So it is
allowed only if, since the last batch, no client was answered that does not wait for this one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_node.internal.system.sync_gate import SyncGate
    from vaylix_server.write.run import Run, RunOwner

# A batch is worth the hand-off to the log thread and back, which costs a few hundred microseconds,
# when a sync takes at least as long, and so does the loop for its commands.
OVERLAP_SYNC_SECONDS: Final = 0.0003
OVERLAP_COMMANDS: Final = 128
# Turns of the loop that a batch may wait for further writers, each only if the last brought some.
POLLS_MAX: Final = 8


class Pacer:
    """Remembers the recent writers and readers. Used on the loop's thread only.

    `gate` measures the syncs of a standalone server. A cluster has none: the backlog of its driver
    overlaps the batches.
    """

    def __init__(self, gate: SyncGate | None = None) -> None:
        self._gate = gate
        # The runs of the last batch, and of the last two: about as many writers are active.
        self._last_run_count = self._recent_run_count = 0
        # How often the next batch has waited a turn, and how many runs it had then.
        self._poll_count = self._polled_run_count = 0
        # The session that was answered without a batch since one was last begun as scheduled.
        self._reader: RunOwner | None = None
        self._are_several_readers = False
        # The session that had the last batch, or the last confirmation of reads, to itself.
        self.only_owner: RunOwner | None = None

    def note_reader(self, owner: RunOwner) -> None:
        """Record a client that was answered from memory."""
        if owner is not self._reader:
            self._are_several_readers = self._reader is not None
            self._reader = owner

    def note_batch(self, runs: list[Run]) -> None:
        """Record the runs of the batch that begins."""
        only_owner = runs[0].owner if len(runs) == 1 else None
        is_same = only_owner is not None and only_owner is self.only_owner
        self._recent_run_count = 1 if is_same else len(runs) + self._last_run_count
        self._last_run_count, self.only_owner = len(runs), only_owner
        self._polled_run_count = self._poll_count = 0

    def polls_again(self, run_count: int, command_count: int) -> bool:
        """Return whether a small batch waits a turn, since writers of the last one are arriving."""
        if (
            self._polled_run_count < run_count < self._recent_run_count
            and self._poll_count < POLLS_MAX
            and command_count < OVERLAP_COMMANDS
        ):
            self._polled_run_count = run_count
            self._poll_count += 1
            return True
        return False

    def begins_early(self, gathered_seconds: float) -> bool:
        """Return whether a batch of `OVERLAP_COMMANDS` or more should begin mid-turn."""
        if self._gate is None:
            return False
        sync_seconds = self._gate.average_seconds
        return sync_seconds >= OVERLAP_SYNC_SECONDS and gathered_seconds >= sync_seconds / 2

    def delays_no_reader(self, runs: list[Run]) -> bool:
        """Return whether only clients that wait for these runs were served since the last call."""
        reader, are_several = self._reader, self._are_several_readers
        self._reader, self._are_several_readers = None, False
        if reader is None:
            return True
        return not are_several and any(run.owner is reader for run in runs)
