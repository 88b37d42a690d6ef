"""Evaluates the steps of jobs in turn on a copy of their keys, within bounds of time and memory."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_protocol.port_commands import EXEC_EACH_REPLY_BYTES_MAX
from vaylix_resp._commands.sizes import over_quota
from vaylix_resp._jobs.job import ABANDONED, Call, Script, reply_bytes
from vaylix_resp._wire.values import Error, Listing

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator

    from vaylix_protocol import ErrorReply
    from vaylix_resp._commands import Excerpt
    from vaylix_resp._jobs.job import Fixed
    from vaylix_resp._jobs.pending import Pending
    from vaylix_resp._wire.values import Value
    from vaylix_server.wire_protocols import Client

# Not Final: tests lower these. A log entry has at most 16 MiB.
WRITTEN_BYTES_MAX = 15 * 1024 * 1024
REPLY_BYTES_MAX = EXEC_EACH_REPLY_BYTES_MAX
TURN_SECONDS = 0.005
# A batch is slow once its scripts have run for this time together.
SLOW_SECONDS = 0.1
_COVERED_AHEAD_BYTES: Final = 4096


class FailedError(Exception):
    """An attempt has ended with this reply for all of its jobs."""

    def __init__(self, reply: ErrorReply) -> None:
        super().__init__(reply.message)
        self.reply = reply


class Turn:
    """Lets the loop serve other clients during long work."""

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """Note that the task has just been resumed."""
        self.ends_at = monotonic() + TURN_SECONDS

    async def end_if_over(self) -> None:
        """Let others run if this turn has had its time."""
        if monotonic() >= self.ends_at:
            await asyncio.sleep(0)
            self.begin()

    async def work_through(self, work: Iterator[None]) -> None:
        """Exhaust an iterator that yields after each small piece of work."""
        for _ in work:
            if monotonic() >= self.ends_at:
                await self.end_if_over()


class Evaluation:
    """One pass over the jobs of a batch. `cover` gets the size of its writes and replies.

    It ends when its scripts have become slow, so that the jobs so far need not wait for the rest.
    """

    def __init__(self, excerpt: Excerpt, turn: Turn, cover: Callable[[int], None]) -> None:
        self._excerpt = excerpt
        self._turn = turn
        self._cover = cover
        self.reply_bytes = self._covered_bytes = 0
        self.is_slow = self.has_abandoned = False
        self._script_seconds = 0.0
        # Calls that were left out, each with the list and the index for its reply.
        self.skipped: list[tuple[Call, list[Value], int]] = []
        # The keys of calls that have failed.
        self.failed_keys: set[bytes] = set()
        # Consecutive scripts go to their runner together; beside them the lists for their replies.
        self._scripts: list[tuple[Client, Script]] = []
        self._lists: list[list[Value]] = []

    async def run(self, jobs: list[Pending], skipped: Container[Call]) -> list[list[Value] | None]:
        """Return the replies to the steps of the first jobs; None where a watched key has changed.

        The last job may lack some, unless it is a transaction. Raises FailedError beyond a limit.
        """
        replies: list[list[Value] | None] = []
        for pending in jobs:
            job = pending.job
            if job.is_exec and self._scripts:
                await self._run_scripts()
            if self.is_slow:
                break
            if job.watched and not all(map(self._excerpt.holds, job.watched.values())):
                replies.append(None)
                continue
            values: list[Value] = []
            replies.append(values)
            if job.is_exec or not self._defers_all(pending, values):
                await self._run_steps(pending, values, skipped)
        await self._run_scripts()
        while replies[-1] == [] and jobs[len(replies) - 1].job.steps:
            replies.pop()
        return replies

    def _defers_all(self, pending: Pending, values: list[Value]) -> bool:
        """Let a job of nothing but scripts wait for `_run_scripts`; return whether it is one."""
        scripts = [step for step in pending.job.steps if isinstance(step, Script)]
        if len(scripts) < len(pending.job.steps):
            return False
        for script in scripts:
            self._defer(pending.client, script, values)
        return True

    def _defer(self, client: Client, script: Script, values: list[Value]) -> None:
        self._scripts.append((client, script))
        self._lists.append(values)

    async def _run_steps(
        self, pending: Pending, values: list[Value], skipped: Container[Call]
    ) -> None:
        is_exec = pending.job.is_exec
        for step in pending.job.steps:
            if isinstance(step, Script):
                self._defer(pending.client, step, values)
                if is_exec:
                    await self._run_scripts()
                continue
            if self._scripts:
                await self._run_scripts()
            if self.is_slow and not is_exec:
                return
            value = self._evaluate(step, values, skipped)
            while isinstance(value, Listing) and value.encode_next():
                if monotonic() >= self._turn.ends_at:
                    await self._turn.end_if_over()
            self._add(values, value)
            if monotonic() >= self._turn.ends_at:
                await self._turn.end_if_over()

    def _evaluate(self, step: Call | Fixed, values: list[Value], skipped: Container[Call]) -> Value:
        if not isinstance(step, Call):
            return step.value
        if step in skipped:
            self.skipped.append((step, values, len(values)))
            return None
        value = self._excerpt.evaluate(step.command, step.arguments)
        if isinstance(value, Error):
            self.failed_keys.update(step.keys)
        return value

    async def _run_scripts(self) -> None:
        """Run the scripts that wait; drop those behind a slow one."""
        scripts, lists, self._scripts, self._lists = self._scripts, self._lists, [], []
        while scripts:
            results = await scripts[0][1].runner.run(self._excerpt, scripts)
            self._turn.begin()
            for index, result in enumerate(results):
                self.has_abandoned |= result is ABANDONED
                self._add(lists[index], result)
            if results:
                last = scripts[len(results) - 1][1]
                self._script_seconds += last.seconds
                last.seconds, self.is_slow = 0.0, self._script_seconds >= SLOW_SECONDS
                if self.is_slow:
                    return
            scripts, lists = scripts[len(results) :], lists[len(results) :]

    def _add(self, values: list[Value], value: Value) -> None:
        """Add a reply. Checking the sizes only at the end could take gigabytes."""
        values.append(value)
        self.reply_bytes += reply_bytes(value)
        written = self._excerpt.written_bytes
        if self.reply_bytes > REPLY_BYTES_MAX:
            why = f"the reply would have more than {REPLY_BYTES_MAX} bytes; ask for less"
            raise FailedError(over_quota(why))
        if written > WRITTEN_BYTES_MAX:
            raise FailedError(too_much_written(written))
        if self.reply_bytes + written > self._covered_bytes:
            self._covered_bytes = self.reply_bytes + written + _COVERED_AHEAD_BYTES
            self._cover(self._covered_bytes)


def too_much_written(size_bytes: int) -> ErrorReply:
    """Return the refusal of writes beyond `WRITTEN_BYTES_MAX`."""
    why = f"the request writes {size_bytes} bytes or more, and may write {WRITTEN_BYTES_MAX}"
    return over_quota(f"{why}; send less")
