"""Scripts for the service: sent to the worker in batches, and checked when they come back.

The worker is not trusted. It gets only entries on which the user has a right. The server applies
the writes of a script itself, and only those to declared keys that the user may make.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_resp._commands import COMMANDS, find_command
from vaylix_resp._scripts.cache import ScriptCache, digest_of
from vaylix_resp._scripts.messages import COMMAND_WORDS_MAX, Batch, Call, Outcome
from vaylix_resp._scripts.process import WorkerError, WorkerProcess
from vaylix_resp._scripts.replies import reply_of
from vaylix_resp._values import Error, Value, error_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from vaylix_resp._commands import Excerpt
    from vaylix_resp._jobs import Script
    from vaylix_server.wire_protocols import Client

# The name of the step of SCRIPT LOAD, which only compiles.
LOAD: Final = "SCRIPT"
_WRITES: Final = (b"SET", b"DEL", b"PEXPIREAT", b"PERSIST")
_DECODER: Final = msgspec.msgpack.Decoder(Outcome)


class Scripts:
    """The cache and the worker of a server. The worker starts when a script needs it."""

    def __init__(self, warn: Callable[[str], None], *, is_enabled: bool = True) -> None:
        self.is_enabled = is_enabled
        self.cache = ScriptCache()
        self._warn = warn
        self._worker: WorkerProcess | None = None
        self._lock = asyncio.Lock()
        self._has_warned = False

    async def run(self, excerpt: Excerpt, scripts: Sequence[tuple[Client, Script]]) -> list[Value]:
        """Evaluate scripts in turn on an excerpt, and return the reply of each."""
        replies: dict[int, Value] = {}
        waiting: list[tuple[int, Client, Script]] = []
        for index, (client, script) in enumerate(scripts):
            if (error := script.failure or _key_refusal(client, script)) is None:
                waiting.append((index, client, script))
                excerpt.observe(script.keys)
            else:
                replies[index] = error
        batch_size = len(waiting)
        while waiting:
            async with self._lock:
                try:
                    done = await self._run_batch(excerpt, waiting[:batch_size], replies)
                except BaseException:
                    # Outcomes may be under way, which the next batch would take for its own.
                    await self.stop()
                    raise
            # What follows a failure runs again; one by one, so that this happens only once.
            waiting, batch_size = waiting[done:], 1
        return [replies[index] for index in range(len(scripts))]

    async def stop(self) -> None:
        """End the worker, if there is one."""
        worker, self._worker = self._worker, None
        if worker is not None:
            await worker.close()

    async def _run_batch(
        self, excerpt: Excerpt, batch: list[tuple[int, Client, Script]], replies: dict[int, Value]
    ) -> int:
        """Answer at least one script of a batch; return how many."""
        done = 0
        try:
            worker = await self._running_worker()
            await worker.send(_encode(excerpt, [script for _, _, script in batch]))
            for index, client, script in batch:
                outcome, reply = _decode(await worker.receive(), script)
                refusal = _refusal(client, (*outcome.commands, *outcome.writes))
                if refusal is None:
                    _apply(excerpt, outcome.writes)
                if not outcome.is_compiled:
                    self.cache.discard(digest_of(script.source))
                elif script.name == LOAD and not isinstance(reply, Error):
                    reply = digest_of(script.source)
                replies[index] = refusal or reply
                done += 1
                if outcome.is_last:
                    script.failure = reply if isinstance(reply, Error) else None
                    await self.stop()
                    break
                if refusal is not None and outcome.writes:
                    # The later scripts have seen these writes.
                    await self._discard_outcomes(worker, len(batch) - done)
                    break
        except WorkerError as error:
            await self.stop()
            index, _, script = batch[done]
            replies[index] = script.failure = Error(f"ERR {error}; nothing was changed")
            done += 1
        return done

    async def _discard_outcomes(self, worker: WorkerProcess, count: int) -> None:
        try:
            for _ in range(count):
                if _DECODER.decode(await worker.receive()).is_last:
                    await self.stop()
                    return
        except (WorkerError, msgspec.DecodeError):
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


def _key_refusal(client: Client, script: Script) -> Error | None:
    """Return an error if a declared key may be neither read nor written.

    Refusing the command later would not do: the script's running time could reveal the value.
    """
    for key in script.keys:
        refusal = client.refusal(vtp.Get(key))
        if refusal is not None and client.refusal(vtp.Del((key,))) is not None:
            return error_of(refusal)
    return None


def _encode(excerpt: Excerpt, scripts: list[Script]) -> bytes:
    sources: dict[bytes, int] = {}
    calls = [
        Call(
            sources.setdefault(script.source, len(sources)),
            list(script.keys),
            list(script.arguments),
            script.is_read_only,
            script.name == LOAD,
        )
        for script in scripts
    ]
    items = excerpt.items({key for script in scripts for key in script.keys})
    entries = [(item.key, item.value, item.expires_at_ms) for item in items]
    batch = Batch(excerpt.now_ms, excerpt.value_bytes_max, entries, list(sources), calls)
    return msgspec.msgpack.encode(batch)


def _decode(message: bytes, script: Script) -> tuple[Outcome, Value]:
    """Return an outcome and its reply; raises WorkerError for one that no script can have."""
    try:
        outcome = _DECODER.decode(message)
        if _is_possible(outcome, script):
            return outcome, reply_of(outcome.reply)
    except (msgspec.DecodeError, ValueError, Error):
        pass
    raise WorkerError("the process for scripts sent an invalid result")


def _is_possible(outcome: Outcome, script: Script) -> bool:
    declared = set(script.keys)
    if (
        sum(map(len, outcome.commands)) > COMMAND_WORDS_MAX
        or len(outcome.writes) > (0 if script.is_read_only else 2 * len(declared))
        or not all(write[0] in _WRITES and len(write) <= 3 for write in outcome.writes)
    ):
        return False
    for arguments in (*outcome.commands, *outcome.writes):
        command = find_command(arguments)
        if command is None or not declared.issuperset(command.keys(arguments)):
            return False
    return True


def _refusal(client: Client, commands: Iterable[Sequence[bytes]]) -> Error | None:
    for arguments in commands:
        for needed in COMMANDS[arguments[0].upper()].needs(arguments):
            if (refusal := client.refusal(needed)) is not None:
                return error_of(refusal)
    return None


def _apply(excerpt: Excerpt, writes: Sequence[Sequence[bytes]]) -> None:
    """Carry out all writes, or none and raise WorkerError."""
    savepoint = excerpt.savepoint() if len(writes) > 1 else None
    for write in writes:
        if isinstance(excerpt.call(write), Error):
            if savepoint is not None:
                excerpt.roll_back(savepoint)
            raise WorkerError("the process for scripts sent an invalid write")
