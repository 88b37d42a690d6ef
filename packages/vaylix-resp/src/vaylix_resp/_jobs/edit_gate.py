"""Delays direct hash edits on this node while a slow job repeats its attempt on their key.

The server reserves the keys of a repeated attempt only for 100 ms. A script or a long transaction
on a large hash takes longer, and would lose against a steady stream of edits each time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_resp._jobs.pending import Pending

# Not Final: tests lower it. A quicker attempt fits into the reservation.
SLOW_ATTEMPT_MS = 50
# Edits in flight can cause a second or third conflict. More come from writers that do not wait.
_CONFLICTS_MAX: Final = 3


class EditGate:
    """The contended keys of slow jobs, and the connections that wait with an edit."""

    def __init__(self) -> None:
        # Codecs keep a reference to this set.
        self.keys: set[bytes] = set()
        self._conflict_counts: dict[Pending, int] = {}
        self._jobs: set[Pending] = set()
        self._waiting: list[Callable[[], None]] = []

    def note_conflict(self, pending: Pending, attempt_ms: int) -> None:
        """Close the gate for the keys of a job, unless that is needless or has not helped."""
        if attempt_ms < SLOW_ATTEMPT_MS:
            return
        count = self._conflict_counts[pending] = self._conflict_counts.get(pending, 0) + 1
        if count > _CONFLICTS_MAX:
            self._release({pending})
        else:
            self._jobs.add(pending)
            self.keys.update(pending.job.keys)

    def release_answered(self) -> None:
        """Open the gate for the keys of the jobs that are answered."""
        if self._conflict_counts:
            answered = {pending for pending in self._conflict_counts if pending.is_answered}
            for pending in answered:
                del self._conflict_counts[pending]
            self._release(answered)

    def wait(self, resume: Callable[[], None]) -> None:
        """Call `resume` when any job releases its keys, so a series of jobs starves no edit."""
        if self._jobs:
            self._waiting.append(resume)
        else:
            resume()

    def _release(self, jobs: set[Pending]) -> None:
        if self._jobs.isdisjoint(jobs):
            return
        self._jobs -= jobs
        self.keys.clear()
        for pending in self._jobs:
            self.keys.update(pending.job.keys)
        waiting, self._waiting = self._waiting, []
        for resume in waiting:
            resume()
