"""Runs the calls of a batch in Python. This is the reference for `native_calls`."""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.commands import ScriptCommands, time_reply
from vaylix_resp._scripts.entries import entries_of, name_of, writes_of
from vaylix_resp._scripts.interpreter import Interpreter, LimitError
from vaylix_resp._scripts.limits import RESULT_BYTES_MAX, TIMER_SECONDS, TIMER_SLACK_SECONDS
from vaylix_resp._scripts.messages import Arguments, Batch, Outcome, Reply, Tokens
from vaylix_resp._wire.values import Error, Value

if TYPE_CHECKING:
    from collections.abc import Callable

ENCODE: Final = msgspec.msgpack.Encoder().encode
_DECODE: Final = msgspec.msgpack.Decoder(Batch).decode
_TOKEN_BYTES: Final = 64


class PythonRunner:
    """Runs any batch, and carries out each command by the Python table.

    `Worker` describes `position` and `set_timer`.
    """

    def __init__(
        self, interpreter: Interpreter, position: memoryview, set_timer: Callable[[float], object]
    ) -> None:
        self._interpreter = interpreter
        self._position = position
        self._set_timer = set_timer
        # Of the running batch.
        self._commands: ScriptCommands | None = None
        # `Outcome.commands` of the last run, also if that has raised LimitError.
        self.reported: set[Arguments] = set()

    def run(self, message: bytes, count: int, began_at: float) -> list[bytes]:
        """Return the parts of the encoded `Outcome` of up to `count` calls.

        Raises LimitError and MemoryError, and then leaves the timer running.
        """
        batch = _DECODE(message)
        entries = entries_of(batch)
        self.reported = set()
        reported = self.reported if batch.is_reported and batch.call_count == 1 else None
        changes: list[tuple[bytes, ...]] = []
        self._commands = commands = ScriptCommands(entries, reported)
        try:
            replies = self._run_calls(batch, min(count, batch.call_count), commands, changes)
        finally:
            self._commands = None
        # The time to pack large writes must not count against the last script.
        self._set_timer(0)
        seconds = monotonic() - began_at
        writes, moves = tuple(writes_of(entries)), tuple(entries.moves)
        return [
            ENCODE(Outcome(replies, tuple(self.reported), writes, seconds, moves, tuple(changes)))
        ]

    def command(self, given: list[bytes]) -> Value:
        """Carry out a command of the running script."""
        assert self._commands is not None
        return self._commands.call(given)

    def _run_calls(
        self, batch: Batch, count: int, commands: ScriptCommands, changes: list[tuple[bytes, ...]]
    ) -> list[Reply]:
        replies: list[Reply] = []
        at, reply_bytes, now = 0, 0, monotonic()
        deadline, armed_at = now + batch.seconds_max, 0.0
        for index in range(count):
            self._position[0] = index
            if now > armed_at + TIMER_SLACK_SECONDS:
                self._set_timer(TIMER_SECONDS)
                armed_at = now
            replies.append(self._run_call(batch, at, commands))
            if batch.is_reported:
                changes.append(tuple(commands.entries.take_changed()))
            at += 4 + batch.operands[at + 2] + batch.operands[at + 3]
            reply_bytes += size_of(replies[-1])
            now = monotonic()
            if now >= deadline or reply_bytes + commands.entries.written_bytes > RESULT_BYTES_MAX:
                break
        return replies

    def _run_call(self, batch: Batch, at: int, commands: ScriptCommands) -> Reply:
        """Run the call at an index of `Batch.operands`."""
        source_index, is_read_only, key_count, argument_count = batch.operands[at : at + 4]
        source = batch.sources[source_index]
        function = compiled(self._interpreter, source)
        if not isinstance(function, int):
            return function
        if batch.compiles_only:
            return None
        keys_end = at + 4 + key_count
        numbers = batch.operands[at + 4 : keys_end]
        commands.begin({batch.keys[each - 1]: each for each in numbers}, is_read_only=is_read_only)
        names = [name_of(batch.keys[each - 1]) for each in numbers]
        arguments = batch.operands[keys_end : keys_end + argument_count]
        reply = self._interpreter.run(function, names, arguments, time_reply(batch.now_ms))
        if reply is False:
            return unusual_reply(self._interpreter, source, has_written=commands.has_written)
        return reply


def compiled(interpreter: Interpreter, source: bytes) -> int | Tokens:
    """Return the number of a script's function, or the error of its syntax."""
    try:
        return interpreter.compile(source)
    except Error as error:
        return error_reply(error.text, is_compiled=False)


def unusual_reply(interpreter: Interpreter, source: bytes, *, has_written: bool) -> Tokens:
    """Return `Interpreter.take_unusual`, or its error; raises LimitError and MemoryError."""
    try:
        reply = interpreter.take_unusual()
    except LimitError as violation:
        raise LimitError(f"{violation}{_suffix(source)}") from None
    except Error as error:
        # As in Redis, what it has written before its error stays.
        reply = error_reply(error.text + _suffix(source))
    reply.has_written = has_written
    return reply


def error_reply(text: str, *, is_compiled: bool = True) -> Tokens:
    """Return an error as the reply of a script."""
    return Tokens([(b"-", text.encode(errors="replace"))], is_compiled=is_compiled)


def size_of(reply: Reply) -> int:
    """Return how much a reply counts against `RESULT_BYTES_MAX`."""
    if not isinstance(reply, Tokens):
        return len(reply) if isinstance(reply, bytes) else 0
    sizes = [len(content) for _, content in reply.tokens if isinstance(content, bytes)]
    return _TOKEN_BYTES * len(reply.tokens) + sum(sizes)


def _suffix(source: bytes) -> str:
    return f" script: {digest_of(source).decode()}"
