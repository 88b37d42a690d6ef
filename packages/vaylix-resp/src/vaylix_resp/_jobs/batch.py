"""Carries out jobs together: read their keys, evaluate them in turn, commit by one ATOMIC.

The ATOMIC guards revision and expiry of all that was read, so the jobs take effect at the commit as
if nothing lay between it and the read. Without writes they take effect at the read.

- A transaction that is alone in its batch passes the commands that the server knows on to the
  ATOMIC. Their keys are neither read nor guarded; see `Job.partition`.
- One such command, INCR, can fail. The server then undoes all, while Redis keeps the others. So the
  next attempt finds the failing commands on a copy, and later attempts evaluate those.
- After a conflict nothing has changed, and the jobs are evaluated again until the timeout.
- After any other error they are not: its outcome may be unknown.
- Jobs that are refused together are split, so that each is refused only for its own size or rights.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_resp._commands import Excerpt
from vaylix_resp._commands.sizes import over_quota
from vaylix_resp._jobs import evaluation as _evaluation
from vaylix_resp._jobs.evaluation import Evaluation, FailedError, Turn, too_much_written
from vaylix_resp._jobs.job import ABANDONED, ENTRY_BYTES
from vaylix_resp._jobs.pending import allows_all
from vaylix_resp._wire.values import error_of
from vaylix_server.wire_protocols import Allowance, AllowanceError, BoundedAtomic, BoundedRead

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from vaylix_resp._direct.translation import DirectPart
    from vaylix_resp._jobs.pending import Pending
    from vaylix_resp._wire.values import Value
    from vaylix_server.settings import Settings
    from vaylix_server.wire_protocols import MemoryBudget

# What the server may return at first. A batch that needs more asks again for this many times that.
_RETURNED_BYTES_FIRST: Final = 32 * 1024
_RETURNED_BYTES_FACTOR: Final = 8
_RETURNED_BYTES_MAX: Final = 16 * 1024 * 1024
# The result of a write within an ATOMIC takes no more, apart from values.
_RESULT_BYTES: Final = 32
_TOO_LARGE: Final = frozenset((ErrorCode.QUOTA_EXCEEDED.code, ErrorCode.FRAME_TOO_LARGE.code))
# Refusals that have changed nothing, and that may be due to a single job.
_OF_SOME_JOB: Final = _TOO_LARGE | {ErrorCode.PERMISSION_DENIED.code}
_OF_INCR: Final = frozenset((ErrorCode.NOT_AN_INTEGER.code, ErrorCode.NUMERIC_OVERFLOW.code))


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The settings of the server that bound a job."""

    value_bytes_max: int
    keys_max: int
    commands_max: int
    timeout_seconds: float

    @classmethod
    def of(cls, settings: Settings) -> Limits:
        """Return the limits of the settings."""
        return cls(
            value_bytes_max=settings.max_value_bytes,
            keys_max=settings.max_keys_per_batch,
            commands_max=settings.max_transaction_queue_len,
            timeout_seconds=settings.replication_ack_timeout_ms / 1000,
        )


async def carry_out(jobs: Sequence[Pending], limits: Limits, budget: MemoryBudget) -> None:
    """Answer jobs of one user, none of them before it has taken effect."""
    allowance, turn = Allowance(budget), Turn()
    try:
        await _Attempts(jobs, limits, allowance, turn).run()
    except FailedError as failure:
        refusal = failure.reply
    else:
        return
    finally:
        allowance.release()
    jobs = [pending for pending in jobs if not pending.is_answered]
    if refusal.code in _OF_SOME_JOB and len(jobs) > 1:
        await carry_out(jobs[: len(jobs) // 2], limits, budget)
        await carry_out(jobs[len(jobs) // 2 :], limits, budget)
    elif refusal.code in _OF_SOME_JOB and jobs[0].shorten():
        await carry_out(jobs, limits, budget)
    else:
        for pending in jobs:
            await turn.work_through(pending.fail(error_of(refusal)))


class _Attempts:
    """The attempts of one batch. Only the items of a conflict outlive an attempt."""

    def __init__(
        self, jobs: Sequence[Pending], limits: Limits, allowance: Allowance, turn: Turn
    ) -> None:
        self._jobs = jobs
        self._limits = limits
        self._allowance = allowance
        self._turn = turn
        self._returned_bytes_max = _RETURNED_BYTES_FIRST
        self._conflict: vtp.AtomicResult | None = None
        self._has_incr_failed = False
        self._deadline: float | None = None

    async def run(self) -> None:
        """Answer all jobs, or raise FailedError."""
        while True:
            await self._allowance.wait(2 * self._returned_bytes_max)
            try:
                if await self._attempt():
                    return
            except AllowanceError:
                self._conflict = None

    async def _attempt(self) -> bool:
        """Return whether all jobs are answered. Otherwise nothing has changed."""
        await self._turn.work_through(self._authorize())
        jobs = self._jobs = [pending for pending in self._jobs if not pending.is_answered]
        if not jobs:
            return True
        parts, keys = self._partition()
        excerpt, read_bytes = await self._read(keys)

        def cover(size_bytes: int) -> None:
            # Replies and writes are copied once more when they are encoded.
            self._allowance.cover(read_bytes + 2 * size_bytes)

        evaluation = Evaluation(excerpt, self._turn, cover)
        replies = await evaluation.run(jobs, parts)
        if await self._drop_abandoned(replies):
            return False
        if self._has_incr_failed and replies[0] is not None:
            jobs[0].job.evaluate_failed(replies[0])
            self._has_incr_failed = False
            return False
        if parts and replies[0] is not None:
            cover(evaluation.reply_bytes + excerpt.written_bytes + self._returned_bytes_max)
            results = await self._commit(excerpt, [part for part, _ in parts.values()])
            if results is not None:
                await self._turn.work_through(_fill_in(replies[0], parts, results))
        else:
            results = await self._commit(excerpt, [])
        if results is None:
            return False
        for pending, values in zip(jobs, replies, strict=True):
            await self._turn.work_through(pending.succeed(values))
        return True

    def _authorize(self) -> Iterator[None]:
        """Check again: connections, logins and rights may have ended while the jobs waited."""
        live: list[Pending] = []
        for pending in self._jobs:
            if pending.is_answered:
                continue
            pending.has_begun = True
            if pending.client.is_connected:
                live.append(pending)
            else:
                yield from pending.fail(ABANDONED)
        if len(live) > 1 or (live and len(live[0].job.steps) > 1):
            keys = _union([pending.job.keys for pending in live])
            may_write = any(pending.job.may_write for pending in live)
            if (
                all(pending.client.username == pending.username for pending in live)
                and len(keys) <= self._limits.keys_max
                and allows_all(live[0].client, keys, may_write=may_write)
            ):
                yield
                return
        for pending in live:
            yield from pending.authorize()

    def _partition(self) -> tuple[dict[int, DirectPart], set[bytes]]:
        if len(self._jobs) == 1 and not self._has_incr_failed:
            return self._jobs[0].job.partition()
        return {}, _union([pending.job.keys for pending in self._jobs])

    async def _read(self, keys: set[bytes]) -> tuple[Excerpt, int]:
        """Return a copy of the keys, and the memory that it takes."""
        jobs, limits = [pending.job for pending in self._jobs], self._limits
        conflict, self._conflict = self._conflict, None
        # Only a script can ask for the time without a key.
        if not keys and not any(job.has_script for job in jobs):
            return Excerpt((), 0), 0
        read_keys = keys & _union([job.read_keys for job in jobs])
        if len(read_keys) > limits.keys_max:
            why = f"the request reads {len(read_keys)} keys, and may read {limits.keys_max}"
            raise FailedError(over_quota(f"{why}; send less, or raise --max-keys-per-batch"))
        self._allowance.cover(self._returned_bytes_max + ENTRY_BYTES * len(keys))
        # A conflict brings the present items, which saves a round trip.
        stored: vtp.Reply | None = conflict
        if conflict is None or not conflict.items or read_keys - {i.key for i in conflict.items}:
            value_keys = read_keys & _union([job.value_keys for job in jobs])
            # Some key must be read in any case, for the time of the cluster.
            named = (*value_keys, *(read_keys - value_keys)) or (min(keys, default=b"-"),)
            stored = await self._submit(
                BoundedRead(named, len(value_keys), self._returned_bytes_max)
            )
        assert isinstance(stored, vtp.Items | vtp.AtomicResult)
        items = [item for item in stored.items if item.key in read_keys]
        size = sum([len(item.value or b"") for item in items]) + ENTRY_BYTES * len(keys)
        # What is only overwritten counts as absent, and gets no guard.
        items += [vtp.Item(key, None, 0, 0) for key in keys - read_keys]
        await self._turn.end_if_over()
        return Excerpt(items, stored.now_ms, limits.value_bytes_max), size

    async def _drop_abandoned(self, replies: list[list[Value] | None]) -> bool:
        """Answer jobs that would take effect without one of their scripts; return whether any."""
        has_dropped = False
        for pending, values in zip(self._jobs, replies, strict=True):
            job = pending.job
            is_partial = job.has_script and values and (job.is_exec or len(values) > 1)
            if is_partial and any(value is ABANDONED for value in values or ()):
                await self._turn.work_through(pending.fail(ABANDONED))
                has_dropped = True
        return has_dropped

    async def _commit(
        self, excerpt: Excerpt, parts: list[vtp.AtomicPart]
    ) -> Sequence[vtp.Reply] | None:
        """Make the writes real. Return the results of `parts`, or None for another attempt."""
        await self._turn.end_if_over()
        writes = excerpt.writes(self._limits.keys_max)
        if not writes and not parts:
            return ()
        bytes_max = self._returned_bytes_max + _RESULT_BYTES * (len(parts) + len(writes))
        atomic = BoundedAtomic(excerpt.guards(), (*parts, *writes), bytes_max=bytes_max)
        size = sum(len(guard.key) for guard in atomic.guards) + sum(map(_size_of, writes))
        _check(atomic, size + (self._jobs[0].job.size_bytes if parts else 0), self._limits)
        await self._turn.end_if_over()
        try:
            reply = await self._submit(atomic)
        except FailedError as failure:
            if not parts or failure.reply.code not in _OF_INCR:
                raise
            self._has_incr_failed = True
        else:
            assert isinstance(reply, vtp.AtomicResult)
            if reply.succeeded:
                return reply.results
            self._conflict = reply
        now = asyncio.get_running_loop().time()
        self._deadline = self._deadline or now + self._limits.timeout_seconds
        if now >= self._deadline:
            await self._give_up(atomic.guards)
        return None

    async def _give_up(self, guards: Sequence[vtp.Guard]) -> None:
        """Answer the jobs whose keys have caused the last conflict; the others may go on."""
        items = () if self._conflict is None else self._conflict.items
        present = {vtp.RevisionGuard(item.key, item.revision, item.expires_at_ms) for item in items}
        changed = {guard.key for guard in guards if guard not in present}
        contended = [each for each in self._jobs if not changed.isdisjoint(each.job.keys)]
        for pending in contended or self._jobs:
            await self._turn.work_through(pending.fail(error_of(_contended(self._limits))))

    async def _submit(self, command: BoundedRead | BoundedAtomic) -> vtp.Reply:
        future: asyncio.Future[vtp.Reply] = asyncio.get_running_loop().create_future()
        self._jobs[0].client.submit(command, partial(_resolve, future))
        reply = await future
        self._turn.begin()
        if not isinstance(reply, ErrorReply):
            return reply
        # Quotas share this code. Those are refused a few times more, and then reported.
        may_fit = reply.code in _TOO_LARGE and self._returned_bytes_max < _RETURNED_BYTES_MAX
        if may_fit and (isinstance(command, vtp.Read) or any(map(_returns_data, command.commands))):
            self._returned_bytes_max *= _RETURNED_BYTES_FACTOR
            raise AllowanceError
        raise FailedError(reply)


def _resolve(future: asyncio.Future[vtp.Reply], reply: vtp.Reply) -> None:
    if not future.done():
        future.set_result(reply)


def _returns_data(part: vtp.AtomicPart) -> bool:
    if isinstance(part, vtp.Set):
        return part.return_previous
    return isinstance(part, vtp.Get | vtp.MGet | vtp.GetDel | vtp.GetEx)


def _union(sets: list[set[bytes]]) -> set[bytes]:
    return sets[0] if len(sets) == 1 else set().union(*sets)


def _fill_in(
    values: list[Value], parts: dict[int, DirectPart], results: Sequence[vtp.Reply]
) -> Iterator[None]:
    for (index, (_, shape)), result in zip(parts.items(), results, strict=False):
        values[index] = shape(result)
        yield


def _check(atomic: vtp.Atomic, size_bytes: int, limits: Limits) -> None:
    """Raise FailedError if the server would refuse an ATOMIC, in terms of the client's request."""
    if len(atomic.guards) > vtp.GUARDS_MAX:
        why = (
            f"the request depends on {len(atomic.guards)} keys through WATCH, scripts or commands "
            f"such as APPEND, and one that writes may depend on {vtp.GUARDS_MAX}; name fewer keys"
        )
        raise FailedError(over_quota(why))
    if len(atomic.commands) > limits.commands_max:
        why = (
            f"the request needs {len(atomic.commands)} writes, one for each expiry, and may have "
            f"{limits.commands_max}; send less, or raise --max-transaction-queue-len"
        )
        raise FailedError(over_quota(why))
    if size_bytes > _evaluation.WRITTEN_BYTES_MAX:
        raise FailedError(too_much_written(size_bytes))


def _size_of(part: vtp.AtomicPart) -> int:
    if isinstance(part, vtp.MSet):
        return sum(len(key) + len(value) + 8 for key, value in part.pairs)
    if isinstance(part, vtp.Del):
        return sum(len(key) + 8 for key in part.keys)
    assert isinstance(part, vtp.ExpireMs | vtp.Persist)
    return len(part.key) + 16


def _contended(limits: Limits) -> ErrorReply:
    code = ErrorCode.DEADLINE_EXCEEDED
    why = (
        f"other clients kept changing the keys for {limits.timeout_seconds:g} s, and nothing was "
        "applied; try again"
    )
    return ErrorReply(code.code, code.title, why)
