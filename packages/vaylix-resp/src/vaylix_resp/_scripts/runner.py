"""Scripts for the service: sent to the worker in batches, and checked when they come back.

The worker is not trusted. It gets only the entries of declared keys, which the service has
authorized, and the server applies the writes of a script itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_resp._jobs.evaluation import Turn
from vaylix_resp._jobs.job import ABANDONED, size_of
from vaylix_resp._scripts.cache import ScriptCache, digest_of
from vaylix_resp._scripts.effects import Effects
from vaylix_resp._scripts.messages import Batch, Call, Outcome
from vaylix_resp._scripts.process import InvalidResultError, WorkerError, WorkerProcess
from vaylix_resp._scripts.replies import reply_of
from vaylix_resp._wire.values import Encoded, Error, Value, encode

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_resp._commands import Excerpt
    from vaylix_resp._jobs.job import Script
    from vaylix_server.wire_protocols import Client

# The name of the step of SCRIPT LOAD, which only compiles.
LOAD: Final = "SCRIPT"
# The worker begins no further script of a batch after this time, so that other batches get their
# turn and the scripts of closed connections are dropped. Not Final: a test lowers it.
BATCH_SECONDS_MAX = 0.1
# A batch takes no further script once it has so many bytes of sources, keys and arguments.
BATCH_BYTES_MAX: Final = 256 * 1024
# A call of `Scripts.run` takes no further outcome once it has so many bytes of them.
RESULT_BYTES_MAX: Final = 16 * 1024**2
_DECODER: Final = msgspec.msgpack.Decoder(Outcome)


@dataclass(eq=False, slots=True)
class _Run:
    """A script of a client, and its reply once it has left the queue."""

    client: Client
    script: Script
    reply: Value = None


@dataclass(slots=True)
class _Progress:
    """The state of one call of `Scripts.run`."""

    excerpt: Excerpt
    waiting: deque[_Run]
    # How many scripts the next batch may have.
    count_max: int
    result_bytes: int = 0


class Scripts:
    """The cache and the worker of a server. The worker starts when a script needs it."""

    def __init__(self, warn: Callable[[str], None], *, is_enabled: bool = True) -> None:
        self.is_enabled = is_enabled
        self.cache = ScriptCache()
        self._warn = warn
        self._worker: WorkerProcess | None = None
        self._lock = asyncio.Lock()
        # It spans batches: a quick worker answers without the server having to wait.
        self._turn = Turn()
        self._has_warned = False

    async def run(self, excerpt: Excerpt, scripts: Sequence[tuple[Client, Script]]) -> list[Value]:
        """Evaluate scripts in turn on an excerpt, and return the reply of each.

        After `RESULT_BYTES_MAX` of replies and writes the list ends; the others have no effect.
        """
        runs = [_Run(client, script) for client, script in scripts]
        progress = _Progress(excerpt, deque(runs), len(runs))
        while progress.waiting:
            if progress.result_bytes >= RESULT_BYTES_MAX:
                del runs[runs.index(progress.waiting[0]) :]
                break
            async with self._lock:
                try:
                    await self._run_batch(progress)
                except BaseException:
                    # Outcomes may be under way, which the next batch would take for its own.
                    await self.stop()
                    raise
        return [run.reply for run in runs]

    async def stop(self) -> None:
        """End the worker, if there is one."""
        worker, self._worker = self._worker, None
        if worker is not None:
            await worker.close()

    async def _run_batch(self, progress: _Progress) -> None:
        """Answer and remove at least one of the waiting scripts."""
        batch = _take_batch(progress.waiting, progress.count_max)
        if not batch:
            return
        effects = Effects(progress.excerpt, self._turn)
        try:
            worker = await self._running_worker()
            await worker.send(_encode(progress.excerpt, batch))
            await self._take_outcomes(worker, batch, effects, progress)
        except WorkerError as error:
            await self.stop()
            run = batch.popleft()
            run.reply = run.script.failure = Error(f"ERR {error}; nothing was changed")
        await effects.apply()
        progress.waiting.extendleft(reversed(batch))

    async def _take_outcomes(
        self, worker: WorkerProcess, batch: deque[_Run], effects: Effects, progress: _Progress
    ) -> None:
        """Answer and remove the scripts of a batch, as far as their outcomes count."""
        while batch:
            run, (outcome, size) = batch[0], await self._next_outcome(worker)
            progress.result_bytes += size
            reply = await reply_of(outcome.reply, self._turn)
            refusal = await effects.accept(run.client, run.script, outcome)
            run.reply = refusal or self._completed(run.script, outcome, reply)
            batch.popleft()
            if outcome.is_last:
                run.script.failure = reply if isinstance(reply, Error) else None
                await self.stop()
            if outcome.is_last or outcome.ends_batch:
                return
            # If the later scripts have seen refused writes, they run again; one by one, so that
            # this happens only once.
            is_undone = refusal is not None and bool(outcome.writes)
            if is_undone or progress.result_bytes >= RESULT_BYTES_MAX:
                progress.count_max = 1
                await self._discard_outcomes(worker, len(batch))
                return

    def _completed(self, script: Script, outcome: Outcome, reply: Value) -> Value:
        """Return the reply of a script that was not refused."""
        if not outcome.is_compiled:
            self.cache.discard(digest_of(script.source))
        if not isinstance(reply, Error):
            return digest_of(script.source) if script.name == LOAD else reply
        if not outcome.writes:
            return reply
        # Its writes stay, so the audit log must not show a failure.
        data = encode(reply, 2)
        return Encoded(data, data)

    async def _next_outcome(self, worker: WorkerProcess) -> tuple[Outcome, int]:
        """Return an outcome and its size in bytes."""
        message = await worker.receive()
        try:
            outcome = _DECODER.decode(message)
        except msgspec.DecodeError:
            raise InvalidResultError from None
        await self._turn.end_if_over()
        return outcome, len(message)

    async def _discard_outcomes(self, worker: WorkerProcess, count: int) -> None:
        try:
            for _ in range(count):
                outcome, _ = await self._next_outcome(worker)
                if outcome.is_last:
                    await self.stop()
                if outcome.is_last or outcome.ends_batch:
                    return
        except WorkerError:
            await self.stop()

    async def _running_worker(self) -> WorkerProcess:
        if self._worker is not None and self._worker.is_running:
            return self._worker
        await self.stop()
        try:
            self._worker = worker = WorkerProcess()
            is_filtered = await worker.wait_until_ready()
        except (OSError, WorkerError) as error:
            reason = str(error) if isinstance(error, OSError) else "check that lupa is installed"
            raise WorkerError(f"the process for scripts did not start: {reason}") from None
        if not is_filtered and not self._has_warned:
            self._has_warned = True
            self._warn(
                "scripts run without a filter of system calls, which this machine lacks; "
                "use --resp-scripts off unless all users are trusted"
            )
        return worker


def _take_batch(waiting: deque[_Run], count_max: int) -> deque[_Run]:
    """Remove the next scripts; return those that must run."""
    batch: deque[_Run] = deque()
    size = 0
    while waiting and len(batch) < count_max and size < BATCH_BYTES_MAX:
        run = waiting.popleft()
        if not (run.client.is_connected and run.client.is_authenticated):
            run.reply = ABANDONED
        elif run.script.failure is not None:
            run.reply = run.script.failure
        else:
            batch.append(run)
            size += size_of(run.script)
    return batch


def _encode(excerpt: Excerpt, batch: deque[_Run]) -> bytes:
    """Return the message for a batch. Its keys count as read."""
    sources: dict[bytes, int] = {}
    keys: set[bytes] = set()
    calls = []
    for run in batch:
        script = run.script
        keys.update(script.keys)
        source = sources.setdefault(script.source, len(sources))
        calls.append(
            Call(
                source,
                list(script.keys),
                list(script.arguments),
                script.is_read_only,
                script.name == LOAD,
            )
        )
    excerpt.observe(keys)
    entries = [(item.key, item.value, item.expires_at_ms) for item in excerpt.items(keys)]
    return msgspec.msgpack.encode(
        Batch(
            excerpt.now_ms,
            excerpt.value_bytes_max,
            BATCH_SECONDS_MAX,
            entries,
            list(sources),
            calls,
        )
    )
