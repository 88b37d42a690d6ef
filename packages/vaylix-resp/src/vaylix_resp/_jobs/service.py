"""Decides which jobs are carried out together, and when.

One batch at a time writes a key, so the jobs of this node do not conflict with each other. Jobs
that wait meanwhile form the next batch, and a hot key pays one sync for all of them.

- A batch has jobs of one user, and takes no more once its READ begins.
- Commands and scripts outside of MULTI also share a batch if their keys differ, when they arrive
  in one turn of the loop. Scripts share only with scripts, since they may be slow.
- A job that waits for one key does not hold its others, so that a slow batch delays only jobs for
  its own keys. If it has to wait a second time it holds them all, and so it cannot starve.
- A job that cannot write waits for no other, nor does a transaction that needs no guard.

The memory of a waiting job counts as a buffer of its connection, which the server bounds.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from vaylix_protocol import GUARDS_MAX, ErrorCode, error_reply
from vaylix_resp._jobs.batch import carry_out
from vaylix_resp._jobs.job import ABANDONED, Fixed, Job
from vaylix_resp._jobs.pending import Pending, allows_all
from vaylix_resp._wire.values import error_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_resp._jobs.batch import Limits
    from vaylix_resp._wire.values import Value
    from vaylix_server.wire_protocols import Client, MemoryBudget

# Not Final: tests lower these. How many steps share a batch, which a conflict repeats as a whole.
BATCH_STEPS_MAX = 512
# Waiting jobs of closed connections are dropped whenever all jobs have grown by this much.
SWEEP_BYTES = 8 * 1024 * 1024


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

    def accepts(self, pending: Pending, keys_max: int) -> bool:
        return (
            not self.has_begun
            and pending.username == self.username
            and self.step_count + len(pending.job.steps) <= BATCH_STEPS_MAX
            and len(self.keys) + len(pending.job.keys - self.keys) <= keys_max
        )

    def add(self, pending: Pending) -> None:
        self.jobs.append(pending)
        self.keys |= pending.job.keys
        self.step_count += len(pending.job.steps)


class JobService:
    """Carries out the jobs of all connections. For the event loop only."""

    def __init__(self, limits: Limits, budget: MemoryBudget, warn: Callable[[str], None]) -> None:
        self.limits = limits
        self._budget = budget
        self._warn = warn
        # How many keys jobs may name together, or a connection may watch.
        self.shared_keys_max = min(limits.keys_max, GUARDS_MAX)
        # The newest batch that names each key, until it ends.
        self._holders: dict[bytes, _Batch] = {}
        # The batch that jobs on free keys may join: by user, `has_script` and `may_write`.
        self._open: dict[tuple[str | None, bool, bool], _Batch] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        # The memory of each job whose batch has not ended; their sum; its low since a sweep.
        self._sizes: dict[Pending, int] = {}
        self._job_bytes = self._swept_bytes = 0
        self._is_stopped = False

    def submit(self, client: Client, job: Job, done: Callable[[list[Value]], None]) -> None:
        """Authorize, carry out and audit a job; `done` is as for `Pending`, at once or later.

        The steps of a transaction were authorized when they were queued.
        """
        pending = Pending(client, job, done)
        if not job.is_exec:
            if len(job.steps) == 1 or not allows_all(client, job.keys, may_write=job.may_write):
                _exhaust(pending.authorize())
                job = pending.job
            if not job.keys and not job.has_script:
                _exhaust(pending.succeed([s.value for s in job.steps if isinstance(s, Fixed)]))
                return
        self._sizes[pending] = size_bytes = job.memory_bytes
        self._job_bytes += size_bytes
        if self._job_bytes > self._swept_bytes + SWEEP_BYTES:
            self._sweep()
        if job.may_write and not job.is_direct:
            self._place(pending, has_waited=False)
        else:
            self._batch_without_waiting(pending).add(pending)

    async def stop(self) -> None:
        """End all work, without answers: the connections have closed."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _sweep(self) -> None:
        """Free the waiting jobs of closed connections, which the server no longer counts."""
        # An answer can submit the next job of its connection, which must not sweep again.
        self._swept_bytes = self._job_bytes
        for pending in list(self._sizes):
            if not (pending.has_begun or pending.is_answered or pending.client.is_connected):
                self._job_bytes -= self._sizes.pop(pending)
                _exhaust(pending.fail(ABANDONED))
                pending.job = Job()
        self._swept_bytes = self._job_bytes

    def _place(self, pending: Pending, *, has_waited: bool) -> None:
        keys = pending.job.keys
        holders = set(map(self._holders.__getitem__, self._holders.keys() & keys))
        batch = next(iter(holders), None)
        if batch is None:
            batch = self._batch_without_waiting(pending)
        elif len(holders) > 1 or not batch.accepts(pending, self.shared_keys_max):
            if not has_waited:
                batch.waiting.append(pending)
                return
            batch = _Batch(pending.username)
            batch.earlier_count = len(holders)
            for holder in holders:
                holder.later.append(batch)
        batch.add(pending)
        self._holders.update(dict.fromkeys(keys, batch))

    def _batch_without_waiting(self, pending: Pending) -> _Batch:
        """Return a batch that begins in the next turn, and has room for the job."""
        job = pending.job
        kind = (pending.username, job.has_script, job.may_write)
        batch = None if job.is_exec else self._open.get(kind)
        if batch is None or not batch.accepts(pending, self.shared_keys_max):
            batch = _Batch(pending.username)
            self._begin(batch)
            if not job.is_exec:
                self._open[kind] = batch
        return batch

    def _begin(self, batch: _Batch) -> None:
        """Begin in the loop's next turn; jobs that arrive in this one may still join."""
        if not self._is_stopped:
            task = asyncio.get_running_loop().create_task(self._run(batch))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _run(self, batch: _Batch) -> None:
        batch.has_begun = True
        self._open.clear()
        try:
            await carry_out(batch.jobs, self.limits, self._budget)
        except Exception as error:  # noqa: BLE001 - a defect must not leave clients unanswered.
            # Without its text, which may quote keys and values.
            self._warn(f"a transaction or script failed with {type(error).__name__}")
            for pending in batch.jobs:
                if not pending.is_answered:
                    _exhaust(pending.fail(error_of(error_reply(ErrorCode.ENGINE_UNAVAILABLE))))
        finally:
            self._end(batch)

    def _end(self, batch: _Batch) -> None:
        self._job_bytes -= sum([self._sizes.pop(pending, 0) for pending in batch.jobs])
        self._swept_bytes = min(self._swept_bytes, self._job_bytes)
        for key in batch.keys:
            if self._holders.get(key) is batch:
                del self._holders[key]
        for later in batch.later:
            later.earlier_count -= 1
            if not later.earlier_count:
                self._begin(later)
        # By user, so that alternating users do not get a batch for each job.
        for pending in sorted(batch.waiting, key=lambda pending: pending.username or ""):
            if not pending.is_answered:
                self._place(pending, has_waited=True)


def _exhaust(work: Iterator[None]) -> None:
    for _ in work:
        pass
