"""Carries out usual scripts without Python code for each: READ, one message, one ATOMIC.

An attempt words no refusal. If anything is unusual and nothing has changed, its jobs are decoded,
and go on in the same queue. That also follows a second conflict, or the first one on a follower or
in a slow attempt.

A GET on a key of no script is a command of the ATOMIC, and needs no guard. It makes the ATOMIC fail
if it meets a hash, or if the values are too large. Reads alone are not worth a sync. The reference
takes over in these three cases.

A leader reads without a read index right after a batch has written, since the guards confirm the
read. If such a batch writes nothing, a second read confirms the first.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final, cast

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_resp._direct.translation import VALUE_ERRORS
from vaylix_resp._jobs import edit_gate
from vaylix_resp._jobs.batch import OF_SOME_JOB, OF_WRITES
from vaylix_resp._jobs.encoded import EncodedAttempt, EncodedJob
from vaylix_resp._scripts import runner
from vaylix_resp._scripts.batches import BATCH_BYTES_MAX
from vaylix_resp._wire.values import Error, error_of
from vaylix_server.wire_protocols import AllowanceError
from vaylix_storage.encoded import decode_results

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from vaylix_resp._jobs.batch import Limits, Replies
    from vaylix_resp._jobs.pending import Pending
    from vaylix_resp._scripts.encoded._native import Calls, EncodedBatch
    from vaylix_server.wire_protocols import Allowance, Client, EncodedClient
    from vaylix_storage import AtomicResult, Items

# The second conflict reserves the keys, so the first attempt of the decoded jobs succeeds.
_CONFLICTS_MAX: Final = 2
_FIRST_ALLOWANCE_BYTES: Final = 64 * 1024
# A message or outcome exists as bytes, as its source, and as the next thing that is made of it.
_COPY_COUNT: Final = 3
# Refusals that have changed nothing, and that some of the commands would not get alone.
_FOR_REFERENCE: Final = OF_SOME_JOB | OF_WRITES | VALUE_ERRORS
# For so long, a commit stands for the read index of the next batch. A leader that has lost its
# majority since then must refuse a script as not executed, instead of logging it with an unknown
# outcome. Not Final: tests change it.
RECENT_COMMIT_SECONDS = 0.01


class Context:
    """What the attempts of a server share."""

    def __init__(
        self,
        scripts: runner.Scripts,
        limits: Limits,
        gate: edit_gate.EditGate,
        new_batch: Callable[[int], EncodedBatch],
    ) -> None:
        self.scripts = scripts
        self.limits = limits
        self.gate = gate
        self.new_batch = new_batch
        # The monotonic time until which the next batch needs no read index.
        self.confirmed_until = 0.0


class ScriptJob(EncodedJob):
    """The calls of one cut. Their connection implements the rest."""

    def __init__(
        self, context: Context, client: Client, encoded: EncodedClient, calls: Calls
    ) -> None:
        super().__init__(client, len(calls.names), calls.memory_bytes)
        self.context = context
        self.encoded = encoded
        self.calls = calls
        self.conflict_count = 0
        # The index of the step that has ended the worker, and its reply.
        self.failure: tuple[int, Error] | None = None
        # Whether it may be the reason why only the reference can handle the outcome of a batch.
        self.was_in_vain = False

    def new_attempt(self) -> EncodedAttempt:
        """See `EncodedJob`."""
        return _Attempt(self.context, self.encoded.guards_max)

    @abstractmethod
    def answer(self) -> Iterator[None]:
        """Record and send the replies of `calls`."""


class _Attempt(EncodedAttempt):
    def __init__(self, context: Context, guards_max: int) -> None:
        super().__init__()
        self._context = context
        self._batch = context.new_batch(context.limits.value_bytes_max)
        self._jobs: list[ScriptJob] = []
        self._size_bytes = 0
        # A key with a new expiry takes two commands of the ATOMIC.
        self._keys_max = min(guards_max, context.limits.keys_max, context.limits.commands_max // 2)

    def add(self, job: EncodedJob) -> bool:
        assert isinstance(job, ScriptJob)
        if self._size_bytes >= BATCH_BYTES_MAX or not self._batch.add(job.calls, self._keys_max):
            return False
        self._jobs.append(job)
        self._size_bytes += job.memory_bytes
        self.step_count += job.step_count
        return True

    def decode_all(self) -> list[Pending]:
        jobs, self._jobs = self._jobs, []
        return [job.decoded() for job in jobs]

    async def carry_out(self, allowance: Allowance) -> Replies:
        await allowance.wait(_FIRST_ALLOWANCE_BYTES)
        try:
            replies = await self._attempt(allowance)
        except AllowanceError:
            replies = []
        except runner.ScriptEndedError as ended:
            number, index = self._batch.locate(ended.position)
            self._jobs[number].failure, replies = (index, ended.reply), []
        self.left[:0] = self.decode_all()
        return replies

    async def _attempt(self, allowance: Allowance) -> Replies:
        """Remove the jobs that are answered or repeated. The others are for the reference."""
        context, batch, client = self._context, self._batch, self._jobs[0].encoded
        may_be_stale = client.is_leader and monotonic() < context.confirmed_until
        keys, context.confirmed_until = batch.keys(), 0.0
        items = await client.read(keys, BATCH_BYTES_MAX, may_be_stale=may_be_stale)
        if items is None or isinstance(items, ErrorReply):
            return self._fail(items)
        if dropped := set(batch.load(items)):
            self.left += [job for job in self._jobs if job.calls in dropped]
            self._jobs = [job for job in self._jobs if job.calls not in dropped]
        cover = partial(self._cover, allowance)
        replies = await context.scripts.run_encoded(batch, self._may_run, cover)
        if not replies:
            return self._fail(None, self._jobs if replies is None else ())
        if batch.atomic:
            result = await client.commit(batch.atomic) if batch.has_writes else None
            if result is None or isinstance(result, ErrorReply):
                reading = [job for job in self._jobs if job.calls.has_read_part]
                return self._fail(result, reading or self._jobs)
            context.confirmed_until = monotonic() + RECENT_COMMIT_SECONDS
            if result.succeeded:
                return self._succeed(replies, result.results)
            self._leave_if_slow(_decoded(items), result)
            if client.is_follower:
                # A second conflict holds back other writers, and a READ from here could outlast
                # that reservation. The reference goes on with the items of the conflict instead.
                return []
        else:
            current = await client.read(keys, BATCH_BYTES_MAX) if may_be_stale else items
            if current is None or isinstance(current, ErrorReply):
                return self._fail(current)
            if current is items or _without_time(current) == _without_time(items):
                return self._succeed(replies, ())
        self._repeat()
        return []

    def _cover(self, allowance: Allowance, message_bytes: int) -> None:
        returned_bytes = runner.RETURNED_BYTES_MAX if self._batch.has_read_parts else 0
        allowance.cover(_COPY_COUNT * (message_bytes + returned_bytes))

    def _may_run(self) -> bool:
        """Return whether all connections and logins have outlasted the wait for the worker."""
        return all(job.client.is_connected and job.encoded.is_ready for job in self._jobs)

    def _succeed(self, replies: list[object], results: Sequence[object]) -> Replies:
        self._batch.encode_replies(replies, results)
        jobs, self._jobs = self._jobs, []
        # The worker may have answered only the first calls.
        while not jobs[-1].calls.answered_count:
            self.left.insert(0, jobs.pop())
        return [job.answer() for job in jobs]

    def _fail(self, error: ErrorReply | None, suspects: Sequence[ScriptJob] = ()) -> Replies:
        """Answer with an error that concerns all jobs. Its outcome may be unknown.

        Otherwise leave the jobs to the reference. `suspects` may have made scripts run in vain.
        """
        if error is None or error.code in _FOR_REFERENCE:
            for job in suspects:
                job.was_in_vain = True
            return []
        if error.code == ErrorCode.DEADLINE_EXCEEDED.code:
            # The server applies the time limit of the client that submits.
            return [self._jobs.pop(0).decoded().fail(error_of(error))]
        return [pending.fail(error_of(error)) for pending in self.decode_all()]

    def _leave_if_slow(self, read: Items, conflict: AtomicResult) -> None:
        """Decode the jobs of a slow attempt, and let other writers wait for the contended ones.

        The reference would do that only after a further slow attempt.
        """
        attempt_ms = conflict.now_ms - read.now_ms
        if attempt_ms < edit_gate.SLOW_ATTEMPT_MS:
            return
        changed = {item.key for item in set(conflict.items).difference(read.items)}
        deadline = asyncio.get_running_loop().time() + self._context.limits.timeout_seconds
        jobs = self.decode_all()
        self.left[:0] = jobs
        for pending in jobs:
            if not changed.isdisjoint(pending.job.keys):
                pending.deadline = deadline
                self._context.gate.note_conflict(pending, attempt_ms)

    def _repeat(self) -> None:
        """Leave the jobs for another native attempt, unless they have conflicted too often."""
        for job in self._jobs:
            job.conflict_count += 1
        if self._jobs and self._jobs[0].conflict_count < _CONFLICTS_MAX:
            self.left[:0], self._jobs = self._jobs, []


def _decoded(items: bytes | Items) -> Items:
    return cast("Items", decode_results(items)[0]) if isinstance(items, bytes) else items


def _without_time(items: bytes | Items) -> object:
    # An encoded result begins with its kind and the time.
    return items[9:] if isinstance(items, bytes) else items.items
