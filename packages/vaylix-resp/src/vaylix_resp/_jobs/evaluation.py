"""Evaluates the steps of jobs in turn on a copy of their keys, within bounds of time and memory."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import TYPE_CHECKING

from vaylix_resp._commands.sizes import over_quota
from vaylix_resp._jobs.job import Call, Script, reply_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Sequence

    from vaylix_protocol import ErrorReply
    from vaylix_resp._commands import Excerpt
    from vaylix_resp._jobs.pending import Pending
    from vaylix_resp._wire.values import Value
    from vaylix_server.wire_protocols import Client

# Not Final: tests lower these. A log entry has at most 16 MiB.
WRITTEN_BYTES_MAX = 15 * 1024 * 1024
REPLY_BYTES_MAX = 16 * 1024 * 1024
TURN_SECONDS = 0.005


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
    """One pass over the jobs of a batch. `cover` gets the size of its writes and replies."""

    def __init__(self, excerpt: Excerpt, turn: Turn, cover: Callable[[int], None]) -> None:
        self._excerpt = excerpt
        self._turn = turn
        self._cover = cover
        self.reply_bytes = 0
        # Consecutive scripts go to their runner together; each with the list for its reply.
        self._scripts: list[tuple[Client, Script, list[Value]]] = []

    async def run(
        self, jobs: Sequence[Pending], skipped: Container[int]
    ) -> list[list[Value] | None]:
        """Return the replies to the steps of each job; None where a watched key has changed.

        Steps with an index in `skipped` get the null. Raises FailedError beyond a limit.
        """
        replies: list[list[Value] | None] = []
        for pending in jobs:
            if watched := pending.job.watched:
                await self._run_scripts()
                if not all(map(self._excerpt.holds, watched.values())):
                    replies.append(None)
                    continue
            replies.append(await self._run_steps(pending, skipped))
        await self._run_scripts()
        return replies

    async def _run_steps(self, pending: Pending, skipped: Container[int]) -> list[Value]:
        """Return the replies of a job. `_run_scripts` adds those of the scripts at its end."""
        values: list[Value] = []
        for index, step in enumerate(pending.job.steps):
            if isinstance(step, Script):
                self._scripts.append((pending.client, step, values))
                if pending.job.is_exec:
                    await self._run_scripts()
                continue
            if self._scripts:
                await self._run_scripts()
            if index in skipped:
                values.append(None)
            elif isinstance(step, Call):
                self._add(values, self._excerpt.evaluate(step.command, step.arguments))
            else:
                self._add(values, step.value)
            if monotonic() >= self._turn.ends_at:
                await self._turn.end_if_over()
        return values

    async def _run_scripts(self) -> None:
        while scripts := self._scripts:
            calls = [(client, script) for client, script, _ in scripts]
            results = await scripts[0][1].runner.run(self._excerpt, calls)
            self._turn.begin()
            self._scripts = scripts[len(results) :]
            for (_, _, values), result in zip(scripts, results, strict=False):
                self._add(values, result)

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
        self._cover(self.reply_bytes + written)


def too_much_written(size_bytes: int) -> ErrorReply:
    """Return the refusal of writes beyond `WRITTEN_BYTES_MAX`."""
    why = f"the request writes {size_bytes} bytes or more, and may write {WRITTEN_BYTES_MAX}"
    return over_quota(f"{why}; send less")
