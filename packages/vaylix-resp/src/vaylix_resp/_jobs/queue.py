"""The waiting jobs of one kind, in both forms. A batch has jobs of one form, so these alternate.

- A phase lasts for as many jobs as were waiting when it began. So neither form starves, and a rare
  job of the reference costs the encoded ones only one further sync.
- A job may overtake those of the other form. That keeps the order of each connection, which has one
  job at a time.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from vaylix_resp._jobs.encoded import EncodedJob

if TYPE_CHECKING:
    from vaylix_resp._jobs.pending import Pending


class JobQueue:
    """After `choose_form`, a batch takes its jobs from the front of `encoded` or `decoded`."""

    def __init__(self) -> None:
        self.decoded: deque[Pending] = deque()
        self.encoded: deque[EncodedJob] = deque()
        self._is_encoded_phase = False
        # How many further jobs the present phase lasts for.
        self._phase_count = 0

    def __len__(self) -> int:
        return len(self.decoded) + len(self.encoded)

    def append(self, job: Pending | EncodedJob) -> None:
        """Add a job behind the others of its form."""
        if isinstance(job, EncodedJob):
            self.encoded.append(job)
        else:
            self.decoded.append(job)

    def choose_form(self, shared_steps_max: int) -> bool:
        """Return whether the next batch is encoded. The queue must not be empty.

        Encoded jobs of up to `shared_steps_max` steps are decoded to share the sync of others.
        """
        encoded, decoded = self.encoded, self.decoded
        may_share = bool(decoded) and len(encoded) <= shared_steps_max
        if may_share and sum([job.step_count for job in encoded]) <= shared_steps_max:
            while encoded:
                decoded.append(encoded.popleft().decoded())
        if not (encoded and decoded):
            self._begin_phase(is_encoded=bool(encoded))
        elif self._phase_count <= 0:
            self._begin_phase(is_encoded=not self._is_encoded_phase)
        return self._is_encoded_phase

    def end_batch(self, taken_count: int, left: list[Pending | EncodedJob]) -> None:
        """Count the jobs of a batch, and return those that it has left to the front."""
        self._phase_count -= taken_count
        for job in reversed(left):
            if isinstance(job, EncodedJob):
                self.encoded.appendleft(job)
                continue
            self.decoded.appendleft(job)
            if self._is_encoded_phase:
                # Its conflict may have reserved keys, for which an encoded batch would wait.
                self._phase_count = 0

    def remove_closed(self) -> list[Pending | EncodedJob]:
        """Remove and return the jobs of closed connections."""
        jobs: list[Pending | EncodedJob] = [*self.decoded, *self.encoded]
        self.decoded.clear()
        self.encoded.clear()
        for job in jobs:
            if job.client.is_connected:
                self.append(job)
        return [job for job in jobs if not job.client.is_connected]

    def _begin_phase(self, *, is_encoded: bool) -> None:
        self._is_encoded_phase = is_encoded
        self._phase_count = len(self.encoded) if is_encoded else len(self.decoded)
