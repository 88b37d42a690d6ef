"""Decides which jobs are carried out together, and when.

One batch at a time writes a key, so the jobs of this node do not conflict with each other. Jobs
that wait meanwhile form the next batch, and a hot key pays one sync for all of them.

- A batch has jobs of one user, and takes no more once its READ begins.
- A job that waits for one key does not hold its others, so that a slow batch delays only jobs for
  its own keys. If it has to wait a second time it holds them all, and so it cannot starve.
- A job that cannot write waits for no other.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from vaylix_protocol import GUARDS_MAX, ErrorCode, ErrorReply, error_reply
from vaylix_resp._batch import Pending, carry_out

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_resp._batch import Limits
    from vaylix_resp._jobs import Job
    from vaylix_resp._values import Value
    from vaylix_server.wire_protocols import Client

# A connection has one job at a time, but may close before the answer. Not Final: tests lower them.
JOBS_MAX = 65_536
WAITING_BYTES_MAX = 256 * 1024 * 1024
# How many steps share a batch, which is evaluated without a pause.
BATCH_STEPS_MAX = 512


class _Batch:
    def __init__(self, username: str | None) -> None:
        self.username = username
        self.jobs: list[Pending] = []
        self.keys: set[bytes] = set()
        self.step_count = 0
        self.has_begun = False
        # How many earlier batches must end first, and the later ones that count this one.
        self.earlier_count = 0
        self.later: list[_Batch] = []
        # Jobs that get a batch when this one has ended.
        self.waiting: list[Pending] = []

    def accepts(self, job: Pending, keys_max: int) -> bool:
        return (
            not self.has_begun
            and job.username == self.username
            and self.step_count + len(job.steps) <= BATCH_STEPS_MAX
            and len(self.keys) + len(job.keys - self.keys) <= keys_max
        )

    def add(self, job: Pending) -> None:
        self.jobs.append(job)
        self.keys |= job.keys
        self.step_count += len(job.steps)


class JobService:
    """Carries out the jobs of all connections. For the event loop only."""

    def __init__(self, limits: Limits, warn: Callable[[str], None]) -> None:
        self.limits = limits
        self._warn = warn
        self._keys_max = min(limits.keys_max, GUARDS_MAX)
        # The newest batch that names each key, until it ends.
        self._holders: dict[bytes, _Batch] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._job_count = 0
        self._job_bytes = 0
        self._is_stopped = False

    def submit(self, client: Client, job: Job, done: Callable[[Value], None]) -> None:
        """Authorize, carry out and audit a job; `done` gets its reply, at once or later."""
        pending = Pending(client, job, done)
        if not pending.authorize():
            return
        if self._job_count >= JOBS_MAX or self._job_bytes + pending.size_bytes > WAITING_BYTES_MAX:
            code = ErrorCode.RATE_LIMITED
            why = (
                "too many transactions and scripts are waiting, and nothing was applied; try again"
            )
            pending.fail(ErrorReply(code.code, code.title, why))
            return
        self._job_count += 1
        self._job_bytes += pending.size_bytes
        if pending.may_write:
            self._place(pending, has_waited=False)
        else:
            batch = _Batch(pending.username)
            batch.add(pending)
            self._begin(batch)

    async def stop(self) -> None:
        """End all work, without answers: the connections have closed."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _place(self, job: Pending, *, has_waited: bool) -> None:
        holders = {self._holders[key] for key in job.keys if key in self._holders}
        batch = next(iter(holders), None)
        if batch is None or len(holders) > 1 or not batch.accepts(job, self._keys_max):
            if batch is not None and not has_waited:
                batch.waiting.append(job)
                return
            batch = _Batch(job.username)
            batch.earlier_count = len(holders)
            for holder in holders:
                holder.later.append(batch)
            if not holders:
                self._begin(batch)
        batch.add(job)
        self._holders.update(dict.fromkeys(job.keys, batch))

    def _begin(self, batch: _Batch) -> None:
        """Begin in the loop's next turn; jobs that arrive in this one may still join."""
        if not self._is_stopped:
            task = asyncio.get_running_loop().create_task(self._run(batch))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _run(self, batch: _Batch) -> None:
        batch.has_begun = True
        try:
            await carry_out(batch.jobs, self.limits)
        except Exception as error:  # noqa: BLE001 - a defect must not leave clients unanswered.
            # Without its text, which may quote keys and values.
            self._warn(f"a transaction or script failed with {type(error).__name__}")
            for job in batch.jobs:
                if not job.is_answered:
                    job.fail(error_reply(ErrorCode.ENGINE_UNAVAILABLE))
        finally:
            self._end(batch)

    def _end(self, batch: _Batch) -> None:
        self._job_count -= len(batch.jobs)
        self._job_bytes -= sum(job.size_bytes for job in batch.jobs)
        for key in batch.keys:
            if self._holders.get(key) is batch:
                del self._holders[key]
        for later in batch.later:
            later.earlier_count -= 1
            if not later.earlier_count:
                self._begin(later)
        # By user, so that alternating users do not get a batch for each job.
        for job in sorted(batch.waiting, key=lambda job: job.username or ""):
            self._place(job, has_waited=True)
