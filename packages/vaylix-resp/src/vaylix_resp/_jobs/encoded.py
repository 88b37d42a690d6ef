"""Scripts that wait in a queue of the service as bytes: the native form of a `Pending` job."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections import deque

    from vaylix_resp._jobs.batch import Replies
    from vaylix_resp._jobs.pending import Pending
    from vaylix_server.wire_protocols import Allowance, Client

Queue: TypeAlias = "deque[Pending | EncodedJob]"


class EncodedJob(ABC):
    """Consecutive commands of one connection, with a script that may write."""

    def __init__(self, client: Client, step_count: int, memory_bytes: int) -> None:
        self.client = client
        self.username: str | None = None
        self.step_count = step_count
        self.memory_bytes = memory_bytes

    @abstractmethod
    def decoded(self) -> Pending:
        """Return the job that takes its place."""

    @abstractmethod
    def new_attempt(self) -> EncodedAttempt:
        """Return an empty batch for jobs like this one."""


class EncodedAttempt(ABC):
    """One attempt to carry out encoded jobs of one user together."""

    def __init__(self) -> None:
        self.step_count = 0
        # The jobs that go back to the front of their queue, in either form.
        self.left: list[Pending | EncodedJob] = []

    @abstractmethod
    def add(self, job: EncodedJob) -> bool:
        """Take a job, unless it would exceed a bound of the batch. The first always fits."""

    @abstractmethod
    async def carry_out(self, allowance: Allowance) -> Replies:
        """Return the replies to the jobs that are not `left`, once they have taken effect."""

    @abstractmethod
    def decode_all(self) -> list[Pending]:
        """Remove the jobs that are neither answered nor `left`, and return them decoded."""


def decoded(job: Pending | EncodedJob) -> Pending:
    """Return a job in the form of the reference."""
    return job.decoded() if isinstance(job, EncodedJob) else job


def take_decoded(queue: Queue, shared_steps_max: int) -> list[Pending]:
    """Remove the jobs up to the last one that is not encoded, and return them decoded.

    A few steps behind it share its sync. More stay encoded: otherwise each batch would leave
    decoded jobs for the next one, and a busy queue would never return to the native form.
    """
    count, step_count = len(queue), 0
    for job in reversed(queue):
        if not isinstance(job, EncodedJob):
            break
        count, step_count = count - 1, step_count + job.step_count
    if count and step_count <= shared_steps_max:
        count = len(queue)
    return [decoded(queue.popleft()) for _ in range(count)]
