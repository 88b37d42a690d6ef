"""Carries out jobs together: read their keys, evaluate them in turn, commit by one ATOMIC.

The ATOMIC guards revision and expiry of all that was read, so the jobs take effect at the commit as
if nothing lay between it and the read. Without writes they take effect at the read.

- After a conflict nothing has changed, and the jobs are evaluated again until the timeout.
- After any other error they are not: its outcome may be unknown.
- Jobs that exceed a limit together are split, so that each is refused only for its own size.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_resp._commands import Excerpt
from vaylix_resp._jobs import Call, Exec, Script, refusal_of, reply_bytes, size_of
from vaylix_resp._values import NULL_ARRAY, Error, error_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_resp._jobs import Job, Step
    from vaylix_resp._values import Value
    from vaylix_server.settings import Settings
    from vaylix_server.wire_protocols import Client

# A log entry has at most 16 MiB. Not Final: tests lower them.
WRITTEN_BYTES_MAX = 15 * 1024 * 1024
REPLY_BYTES_MAX = 16 * 1024 * 1024

_TOO_LARGE: Final = frozenset((ErrorCode.QUOTA_EXCEEDED.code, ErrorCode.FRAME_TOO_LARGE.code))
_INVALID_COMMAND: Final = ErrorReply(ErrorCode.INVALID_OPTION.code, "", "")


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


def over_quota(message: str) -> ErrorReply:
    """Return the refusal of something that is too large."""
    return ErrorReply(ErrorCode.QUOTA_EXCEEDED.code, ErrorCode.QUOTA_EXCEEDED.title, message)


class Pending:
    """A job of a client that has not been answered yet."""

    def __init__(self, client: Client, job: Job, done: Callable[[Value], None]) -> None:
        self.client = client
        self.username = client.username
        self.is_exec = isinstance(job, Exec)
        self.steps: Sequence[Step] = job.steps if isinstance(job, Exec) else (job.step,)
        self.watched = job.watched if isinstance(job, Exec) else ()
        self.size_bytes = sum(map(size_of, self.steps))
        self.may_write = False
        # All that it names, and those of them whose entries matter.
        self.keys = {guard.key for guard in self.watched}
        self.read_keys = self.keys.copy()
        for step in self.steps:
            self._add(step)
        self._done: Callable[[Value], None] | None = done

    def _add(self, step: Step) -> None:
        if isinstance(step, Call):
            keys = step.command.keys(step.arguments)
            self.keys.update(keys)
            if not step.command.overwrites(step.arguments):
                self.read_keys.update(keys)
            self.may_write |= step.command.is_write
        elif isinstance(step, Script):
            self.keys.update(step.keys)
            self.read_keys.update(step.keys)
            self.may_write |= not step.is_read_only

    @property
    def is_answered(self) -> bool:
        """Whether it has been answered."""
        return self._done is None

    def authorize(self) -> bool:
        """Return whether the server allows all steps now; if not, answer with its refusal."""
        for step in self.steps:
            refusal = refusal_of(self.client, step)
            if refusal is not None:
                error = error_of(refusal)
                if self.is_exec:
                    error = Error(f"EXECABORT Transaction discarded because of: {error.text}")
                self.fail(refusal, error)
                return False
        return True

    def fail(self, refusal: ErrorReply, error: Error | None = None) -> None:
        """Answer with an error of the server."""
        for step in self.steps:
            self.client.record(step.name, refusal)
        self._answer(error or error_of(refusal), refusal)

    def succeed(self, values: list[Value] | None) -> None:
        """Answer with the reply of each step; None if a watched key has changed."""
        if values is None:
            self._answer(NULL_ARRAY, None)
            return
        for step, value in zip(self.steps, values, strict=True):
            self.client.record(step.name, audited(value))
        self._answer(values if self.is_exec else values[0], None)

    def _answer(self, value: Value, refusal: ErrorReply | None) -> None:
        if self.is_exec:
            self.client.record("EXEC", refusal)
        done, self._done = self._done, None
        assert done is not None
        done(value)


def audited(value: Value) -> ErrorReply | None:
    """Return the failure that the audit log shows for a reply; it keeps only the code."""
    return value.refusal or _INVALID_COMMAND if isinstance(value, Error) else None


class _FailedError(Exception):
    """An attempt has ended with this reply for all of its jobs."""

    def __init__(self, reply: ErrorReply) -> None:
        super().__init__(reply.message)
        self.reply = reply


async def carry_out(jobs: Sequence[Pending], limits: Limits) -> None:
    """Answer jobs of one user, none of them before all have taken effect."""
    try:
        await _repeat_until_committed(jobs, limits)
    except _FailedError as failure:
        jobs = [job for job in jobs if not job.is_answered]
        if len(jobs) > 1 and failure.reply.code in _TOO_LARGE:
            await carry_out(jobs[: len(jobs) // 2], limits)
            await carry_out(jobs[len(jobs) // 2 :], limits)
        else:
            for job in jobs:
                job.fail(failure.reply)


async def _repeat_until_committed(jobs: Sequence[Pending], limits: Limits) -> None:
    clock = asyncio.get_running_loop().time
    deadline = clock() + limits.timeout_seconds
    keys = {key for job in jobs for key in job.keys}
    read_keys = {key for job in jobs for key in job.read_keys}
    stored = await _read(jobs, keys, read_keys, limits)
    while True:
        # Again, since rights may have been revoked while the jobs waited.
        jobs = [job for job in jobs if job.authorize()]
        if not jobs:
            return
        # What is only overwritten counts as absent, and gets no guard.
        unread = [vtp.Item(key, None, 0, 0) for key in keys - read_keys]
        excerpt = Excerpt([*unread, *stored.items], stored.now_ms, limits.value_bytes_max)
        replies = await _evaluate(jobs, excerpt)
        conflict = await _commit(jobs, excerpt, limits)
        if conflict is None:
            break
        if clock() >= deadline:
            raise _FailedError(_contended(limits))
        # The conflict brings the present items. Using them saves a round trip, and so gives a
        # node that has lost a lead over the one that has won and must read first.
        if read_keys <= {item.key for item in conflict.items}:
            stored = vtp.Items(conflict.now_ms, conflict.items)
        else:
            stored = await _read(jobs, keys, read_keys, limits)
    for job, values in zip(jobs, replies, strict=True):
        job.succeed(values)


async def _read(
    jobs: Sequence[Pending], keys: set[bytes], read_keys: set[bytes], limits: Limits
) -> vtp.Items:
    if len(read_keys) > limits.keys_max:
        raise _FailedError(
            over_quota(
                f"the request reads {len(read_keys)} keys, and may read {limits.keys_max}; "
                "send less, or raise --max-keys-per-batch"
            )
        )
    # Some key must be read in any case, for the time of the cluster.
    reply = await _submit(jobs, vtp.Read(tuple(read_keys) or (min(keys, default=b"-"),)))
    assert isinstance(reply, vtp.Items)
    return reply if keys else vtp.Items(reply.now_ms, ())


async def _evaluate(jobs: Sequence[Pending], excerpt: Excerpt) -> list[list[Value] | None]:
    """Return the replies to the steps of each job; None where a watched key has changed."""
    replies: list[list[Value] | None] = []
    # Consecutive jobs that are one script each go to their runner together.
    scripts: list[tuple[Client, Script, list[Value]]] = []
    for job in jobs:
        if scripts and job.watched:
            await _run_scripts(scripts, excerpt)
        if not all(map(excerpt.holds, job.watched)):
            replies.append(None)
            continue
        values: list[Value] = []
        replies.append(values)
        if not job.is_exec and isinstance(job.steps[0], Script):
            scripts.append((job.client, job.steps[0], values))
            continue
        if scripts:
            await _run_scripts(scripts, excerpt)
        await _evaluate_steps(job, excerpt, values)
    if scripts:
        await _run_scripts(scripts, excerpt)
    return replies


async def _evaluate_steps(job: Pending, excerpt: Excerpt, values: list[Value]) -> None:
    """Add the reply of each step. Checking their size only at the end could take gigabytes."""
    size = 0
    for step in job.steps:
        if isinstance(step, Script):
            await _run_scripts([(job.client, step, values)], excerpt)
        else:
            values.append(excerpt.call(step.arguments) if isinstance(step, Call) else step.value)
        size += reply_bytes(values[-1:])
        if size > REPLY_BYTES_MAX:
            why = f"the reply would have more than {REPLY_BYTES_MAX} bytes; ask for less"
            raise _FailedError(over_quota(why))


async def _run_scripts(scripts: list[tuple[Client, Script, list[Value]]], excerpt: Excerpt) -> None:
    """Run scripts, add the reply of each to its list, and empty `scripts`."""
    runner = scripts[0][1].runner
    results = await runner.run(excerpt, [(client, script) for client, script, _ in scripts])
    for (_, _, values), result in zip(scripts, results, strict=True):
        values.append(result)
    scripts.clear()


async def _commit(
    jobs: Sequence[Pending], excerpt: Excerpt, limits: Limits
) -> vtp.AtomicResult | None:
    """Make the writes real, if there are any. Return the result only of a conflict."""
    writes = excerpt.writes(limits.keys_max)
    if not writes:
        return None
    atomic = vtp.Atomic(excerpt.guards(), writes)
    excess = _excess(atomic, limits)
    if excess is not None:
        raise _FailedError(over_quota(excess))
    reply = await _submit(jobs, atomic)
    assert isinstance(reply, vtp.AtomicResult)
    return None if reply.succeeded else reply


def _excess(atomic: vtp.Atomic, limits: Limits) -> str | None:
    if len(atomic.guards) > vtp.GUARDS_MAX:
        return (
            f"the request reads {len(atomic.guards)} keys, and one that writes may read "
            f"{vtp.GUARDS_MAX}; send less"
        )
    if len(atomic.commands) > limits.commands_max:
        return (
            f"the request needs {len(atomic.commands)} writes, one for each expiry, and may have "
            f"{limits.commands_max}; send less, or raise --max-transaction-queue-len"
        )
    size = sum(len(guard.key) for guard in atomic.guards) + sum(map(_size_of, atomic.commands))
    if size > WRITTEN_BYTES_MAX:
        return f"the request writes {size} bytes, and may write {WRITTEN_BYTES_MAX}; send less"
    return None


def _size_of(part: vtp.AtomicPart) -> int:
    if isinstance(part, vtp.MSet):
        return sum(len(key) + len(value) + 8 for key, value in part.pairs)
    if isinstance(part, vtp.Del):
        return sum(len(key) + 8 for key in part.keys)
    assert isinstance(part, vtp.ExpireMs | vtp.Persist)
    return len(part.key) + 16


async def _submit(jobs: Sequence[Pending], command: vtp.Read | vtp.Atomic) -> vtp.Reply:
    future: asyncio.Future[vtp.Reply] = asyncio.get_running_loop().create_future()
    client = next((job.client for job in jobs if job.client.is_connected), jobs[0].client)
    client.submit(command, lambda reply: None if future.done() else future.set_result(reply))
    reply = await future
    if isinstance(reply, ErrorReply):
        raise _FailedError(reply)
    return reply


def _contended(limits: Limits) -> ErrorReply:
    code = ErrorCode.DEADLINE_EXCEEDED
    why = (
        f"other clients kept changing the keys for {limits.timeout_seconds:g} s, and nothing was "
        "applied; try again"
    )
    return ErrorReply(code.code, code.title, why)
