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
    from collections.abc import Callable, Sequence

    from vaylix_resp._commands import DataCommand, Excerpt
    from vaylix_resp._jobs import Script
    from vaylix_server.wire_protocols import Client

# The name of the step of SCRIPT LOAD, which only compiles.
LOAD: Final = "SCRIPT"
# Name and number of arguments. Each has one key, its first argument.
_WRITES: Final = frozenset(
    ((b"SET", 3), (b"SET", 5), (b"DEL", 2), (b"PEXPIREAT", 3), (b"PERSIST", 2))
)
_INVALID: Final = "the process for scripts sent an invalid result"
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
        # On a hot key, most scripts of a batch call the same commands.
        allowed: set[object] = set()
        try:
            worker = await self._running_worker()
            await worker.send(_encode(excerpt, [script for _, _, script in batch]))
            for index, client, script in batch:
                outcome, reply = _decode(await worker.receive())
                called = (client.username, outcome.commands)
                refusal = None if called in allowed else _commands_refusal(client, script, outcome)
                if refusal is None:
                    allowed.add(called)
                    refusal = _apply(excerpt, client, script, outcome)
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


def _decode(message: bytes) -> tuple[Outcome, Value]:
    try:
        outcome = _DECODER.decode(message)
        return outcome, reply_of(outcome.reply)
    except (msgspec.DecodeError, ValueError):
        raise WorkerError(_INVALID) from None


def _commands_refusal(client: Client, script: Script, outcome: Outcome) -> Error | None:
    """Return why the user may not call a script's commands; raises WorkerError for false ones."""
    if sum(map(len, outcome.commands)) > COMMAND_WORDS_MAX:
        raise WorkerError(_INVALID)
    declared = set(script.keys)
    for arguments in outcome.commands:
        try:
            command = find_command(arguments)
        except Error:
            command = None
        if command is None or not declared.issuperset(command.keys(arguments)):
            raise WorkerError(_INVALID)
        if (refusal := _refusal(client, command, arguments)) is not None:
            return refusal
    return None


def _refusal(client: Client, command: DataCommand, arguments: Sequence[bytes]) -> Error | None:
    for needed in command.needs(arguments):
        if (refusal := client.refusal(needed)) is not None:
            return error_of(refusal)
    return None


def _apply(excerpt: Excerpt, client: Client, script: Script, outcome: Outcome) -> Error | None:
    """Carry out all writes; or none, and return the refusal or raise WorkerError."""
    writes = outcome.writes
    if len(writes) > (0 if script.is_read_only else len(script.keys)):
        raise WorkerError(_INVALID)
    declared = set(script.keys)
    for write in writes:
        if (write[0], len(write)) not in _WRITES or write[1] not in declared:
            raise WorkerError(_INVALID)
        if (refusal := _refusal(client, COMMANDS[write[0]], write)) is not None:
            return refusal
    savepoint = excerpt.savepoint() if len(writes) > 1 else None
    for write in writes:
        if isinstance(excerpt.call(write), Error):
            if savepoint is not None:
                excerpt.roll_back(savepoint)
            raise WorkerError(_INVALID)
    return None
