"""A job between its arrival and its reply: authorization, audit records and the answer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_resp._direct.translation import direct, is_null_a_miss
from vaylix_resp._jobs.job import Call, Fixed, Job, Script
from vaylix_resp._wire.values import NULL_ARRAY, Error, error_of
from vaylix_server.wire_protocols import WriteAuthor

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

    from vaylix_resp._jobs.job import Step
    from vaylix_resp._wire.values import Value
    from vaylix_server.wire_protocols import Client, ServerStatus

_INVALID_COMMAND: Final = ErrorReply(ErrorCode.INVALID_OPTION.code, "", "")


class Pending:
    """A job that has not been answered yet. Its generators yield after each step.

    `done` gets the reply to EXEC, or those to the first commands of any other job. It gets none
    only for a job of several commands, whose first must be sent alone.
    `status` is given if all commands are audited.
    """

    __slots__ = (
        "_authors",
        "_done",
        "_key_audit",
        "_status",
        "_unannounced",
        "client",
        "deadline",
        "is_answered",
        "is_audited",
        "job",
        "username",
    )

    def __init__(
        self,
        client: Client,
        job: Job,
        done: Callable[[list[Value]], None],
        status: ServerStatus | None = None,
    ) -> None:
        self.client = client
        self.username = client.username
        self.job = job
        # The time of the loop at which conflicts end it; set at its first.
        self.deadline = 0.0
        # Whether its reply is decided. The generator that sends it may still have to run.
        self.is_answered = False
        # Whether it may write a key of `--audit-keys`.
        self.is_audited = False
        self._key_audit: ServerStatus | None = None
        # The steps as they were sent, and by their index those of the last attempt that wrote.
        self._unannounced: Sequence[Step] = ()
        self._authors: dict[int, WriteAuthor] | None = None
        self._done = done
        self._status = status

    def prepare_key_audit(self, status: ServerStatus) -> None:
        """Announce a transaction that may write audited keys, which needs a job of its own.

        The server knows one announced command at a time, so the others follow with their replies.
        """
        while self.job.may_write and status.audits_any(self.job.keys):
            if any(isinstance(step, Job) for step in self.job.steps) and self.shorten():
                continue
            self.is_audited, self._key_audit = True, status
            if self.job.is_exec:
                announce_writes(status, self.client, self.job)
            else:
                self._unannounced = self.job.steps
            return

    def authors(self, changes: dict[Step, Sequence[bytes]]) -> list[WriteAuthor]:
        """Return the commands and transactions that an evaluation has let change keys."""
        self._authors = authors = {}
        for index, step in enumerate([self.job] if self.job.is_exec else self.job.steps):
            queued = step.steps if isinstance(step, Job) else [step]
            keys = [
                key
                for each in queued
                if not isinstance(each, Fixed)
                for key in changes.get(each, ())
            ]
            if keys:
                authors[index] = WriteAuthor(self.client, step.name, keys)
        return list(authors.values())

    def authorize(self) -> Iterator[None]:
        """Ask the server about each step. A refusal is that step's reply, or aborts an EXEC."""
        job = self.job
        refused: dict[int, Step] = {}
        for index, step in enumerate(job.steps):
            refusal = refusal_of(self.client, step)
            if refusal is not None and job.is_exec:
                yield from self.fail(_aborted(refusal))
                return
            if refusal is not None:
                error = _aborted(refusal) if isinstance(step, Job) else error_of(refusal)
                refused[index] = Fixed(step.name, error)
            yield
        if refused:
            self.job = Job([refused.get(index, step) for index, step in enumerate(job.steps)])

    def shorten(self) -> bool:
        """Leave the later half of the commands to another job; return whether that is possible."""
        steps = self.job.steps
        if self.job.is_exec or len(steps) == 1:
            return False
        self.job = Job(steps[: len(steps) // 2]).unwrapped()
        return True

    def isolate(self, changed: set[bytes], *, is_starving: bool) -> Iterator[None]:
        """After a conflict on the `changed` keys, keep only the first commands that are alike.

        These name none of the keys, or repeat one command on the same of them. Commands that would
        conflict alone, too, go on sharing a sync with the others until the job `is_starving`.
        """
        steps = self.job.steps
        if self.job.is_exec or len(steps) == 1:
            return
        causes = [_cause(step, changed) for step in steps]
        conflicts = [bool(causes[i]) and _may_conflict(step) for i, step in enumerate(steps)]
        if any(conflicts) and not is_starving:
            return
        count = next((i for i, cause in enumerate(causes) if cause != causes[0]), len(steps))
        if causes[0] and not conflicts[0]:
            yield from self.succeed([])
        elif count < len(steps):
            self.job = Job(steps[:count]).unwrapped()
            self.deadline = self.deadline if causes[0] else 0.0

    def fail(self, error: Error) -> Iterator[None]:
        """Answer with an error. Outside of a transaction, a fixed reply does not depend on it."""
        steps = self.job.steps
        if not self.job.is_exec:
            yield from self.succeed([s.value if isinstance(s, Fixed) else error for s in steps])
            return
        refusal = audited(error)
        for step in steps:
            self.client.record(step.name, refusal)
            yield
        self._answer([error], refusal)

    def fail_writes(self, error: Error) -> Iterator[None]:
        """Like `fail`, but leave the reads among the writes of a pipeline for another attempt."""
        job = self.job
        if not job.is_exec and job.may_write:
            self.job = Job([Fixed(s.name, error) if _may_write(s) else s for s in job.steps])
            if self.job.keys:
                return
            self.job = job
        yield from self.fail(error)

    def succeed(self, values: list[Value] | None) -> Iterator[None]:
        """Answer with the replies of the first steps; None if a watched key has changed."""
        self.is_answered = True
        return self._send(values)

    def _send(self, values: list[Value] | None) -> Iterator[None]:
        if values is None:
            self._answer([NULL_ARRAY], None)
            return
        record, steps = self.client.record, self.job.steps
        status = None if self.job.is_exec else self._status
        for index, value in enumerate(values):
            step = steps[index]
            if self._unannounced and self._key_audit is not None:
                author = self._authors.get(index) if self._authors else None
                recorded = author.keys if author is not None and author.is_recorded else ()
                announce_writes(self._key_audit, self.client, self._unannounced[index], recorded)
            if isinstance(step, Job):
                results = value if isinstance(value, list) else [value] * len(step.steps)
                for queued, result in zip(step.steps, results, strict=True):
                    record(queued.name, audited(result))
            if status is not None and _is_miss(step, value):
                status.record_miss(self.client, step.name)
            elif step.name:
                record(step.name, audited(value), () if isinstance(step, Fixed) else step.keys)
            yield
        self._answer([values] if self.job.is_exec else values, None)

    def _answer(self, replies: list[Value], refusal: ErrorReply | None) -> None:
        if self.job.is_exec:
            self.client.record("EXEC", refusal, self.job.keys)
        self.is_answered = True
        self._done(replies)


def _cause(step: Step, changed: set[bytes]) -> tuple[object, ...]:
    """Return the command or script of a step with its changed keys; nothing if it has none."""
    keys = None if isinstance(step, Fixed) else changed.intersection(step.keys)
    return (step.source if isinstance(step, Script) else step.name, keys) if keys else ()


def _may_conflict(step: Step) -> bool:
    """Return whether a step alone is an evaluated write."""
    if not _may_write(step):
        return False
    return not isinstance(step, Call) or direct(step.arguments) is None


def _may_write(step: Step) -> bool:
    if isinstance(step, Call):
        return step.command.is_write
    if isinstance(step, Job):
        return step.may_write
    return isinstance(step, Script) and not step.is_read_only


def _is_miss(step: Step, value: Value) -> bool:
    return value is None and isinstance(step, Call) and is_null_a_miss(step.arguments)


def _aborted(refusal: ErrorReply) -> Error:
    return Error(f"EXECABORT Transaction discarded because of: {error_of(refusal).text}", refusal)


def audited(value: Value) -> ErrorReply | None:
    """Return the failure that the audit log shows for a reply; it keeps only the code."""
    return (value.refusal or _INVALID_COMMAND) if isinstance(value, Error) else None


def announce_writes(
    status: ServerStatus, client: Client, step: Step, recorded: Iterable[bytes] = ()
) -> None:
    """Tell the server which keys without a record a step may write, for `--audit-keys`."""
    if isinstance(step, Job):
        for queued in step.steps:
            announce_writes(status, client, queued, recorded)
    elif not isinstance(step, Fixed) and _may_write(step):
        # COPY only reads its first key.
        keys = step.keys[1:] if step.name == "COPY" else step.keys
        skipped = set(recorded)
        if keys := [key for key in keys if key not in skipped]:
            status.announce_write(client, step.name, keys, is_possible=isinstance(step, Script))


def refusal_of(client: Client, step: Step) -> ErrorReply | None:
    """Return why the server would refuse a step to this client now."""
    if isinstance(step, Call):
        for needed in step.command.needs(step.arguments):
            if (refusal := client.refusal(needed)) is not None:
                return refusal
    elif isinstance(step, Script):
        # A script sees all its keys. Refusing its reads later would not do: errors and the running
        # time could reveal a value. Without a key, the login, rate limit and audit log still count.
        keys = tuple(dict.fromkeys(step.keys))
        return client.refusal(vtp.MGet(keys) if keys else vtp.Ping())
    elif isinstance(step, Job):
        for queued in step.steps:
            if (refusal := refusal_of(client, queued)) is not None:
                return refusal
    return None


def allows_all(client: Client, keys: Collection[bytes], *, may_write: bool) -> bool:
    """Return whether the user may do anything with these keys, so that no step needs a check.

    The sizes of values are not covered. The commands check those when they store a value.
    """
    if not keys:
        return client.refusal(vtp.Ping()) is None
    # The longest key stands for all in the checks of size, maintenance and memory.
    longest = max(keys, key=len)
    if client.refusal(vtp.Set(longest, b"") if may_write else vtp.Get(longest)) is not None:
        return False
    named = tuple(keys)
    if client.refusal(vtp.MGet(named)) is not None:
        return False
    return not may_write or client.refusal(vtp.Del(named)) is None
