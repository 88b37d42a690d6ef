"""Runs the calls of a batch in Python. `TableCalls` is the reference for the faster forms."""

from __future__ import annotations

from abc import ABC, abstractmethod
from time import monotonic
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.commands import ScriptCommands, time_reply
from vaylix_resp._scripts.entries import entries_of, name_of, writes_of
from vaylix_resp._scripts.interpreter import Interpreter, LimitError
from vaylix_resp._scripts.limits import RESULT_BYTES_MAX, TIMER_SECONDS, TIMER_SLACK_SECONDS
from vaylix_resp._scripts.messages import Arguments, Batch, Outcome, Reply, Tokens, Write
from vaylix_resp._wire.values import Error, Value

if TYPE_CHECKING:
    from collections.abc import Callable

ENCODE: Final = msgspec.msgpack.Encoder().encode
_DECODE: Final = msgspec.msgpack.Decoder(Batch).decode
_TOKEN_BYTES: Final = 64


class BatchCalls(ABC):
    """Holds the entries of one batch, and runs scripts on them."""

    def __init__(self) -> None:
        # For `Outcome.commands`.
        self.reported: set[Arguments] = set()

    @abstractmethod
    def run(self, function: int, at: int) -> Reply:
        """Run the call at an index of `Batch.operands`; see `Interpreter.run`."""

    @abstractmethod
    def command(self, given: list[bytes]) -> Value:
        """Carry out a command of the running script."""

    @abstractmethod
    def has_written(self) -> bool:
        """Return whether the last script has changed a key."""

    @abstractmethod
    def written_bytes(self) -> int:
        """Return how much the writes count against `RESULT_BYTES_MAX`."""

    @abstractmethod
    def changes(self) -> tuple[list[Write], list[tuple[bytes, bytes]]]:
        """Return the writes and the renames of all scripts; call it once."""

    def close(self) -> None:  # noqa: B027 - only some forms keep data in Lua.
        """Remove the batch from Lua."""


class TableCalls(BatchCalls):
    """Takes any batch, and carries out each command by the Python table."""

    def __init__(self, interpreter: Interpreter, batch: Batch) -> None:
        super().__init__()
        self._interpreter = interpreter
        self._batch = batch
        self._entries = entries_of(batch)
        reported = self.reported if batch.reports_commands else None
        self._commands = ScriptCommands(self._entries, reported)

    def run(self, function: int, at: int) -> Reply:
        batch = self._batch
        begin_call(self._commands, batch, at)
        keys_end = at + 4 + batch.operands[at + 2]
        names = [name_of(batch.keys[each - 1]) for each in batch.operands[at + 4 : keys_end]]
        arguments = batch.operands[keys_end : keys_end + batch.operands[at + 3]]
        return self._interpreter.run(function, names, arguments, time_reply(batch.now_ms))

    def command(self, given: list[bytes]) -> Value:
        return self._commands.call(given)

    def has_written(self) -> bool:
        return self._commands.has_written

    def written_bytes(self) -> int:
        return self._entries.written_bytes

    def changes(self) -> tuple[list[Write], list[tuple[bytes, bytes]]]:
        return writes_of(self._entries), self._entries.moves


class PythonRunner:
    """Runs each batch by the result of `load`. `Worker` describes the other arguments."""

    def __init__(
        self,
        interpreter: Interpreter,
        position: memoryview,
        set_timer: Callable[[float], object],
        load: Callable[[Batch], BatchCalls],
    ) -> None:
        self._interpreter = interpreter
        self._position = position
        self._set_timer = set_timer
        self._load = load
        self._calls: BatchCalls | None = None
        # `Outcome.commands` of the last run, also if that has raised LimitError.
        self.reported: set[Arguments] = set()

    def run(self, message: bytes, count: int, began_at: float) -> list[bytes]:
        """Return the parts of the encoded `Outcome` of up to `count` calls.

        Raises LimitError and MemoryError, and then leaves the timer running.
        """
        batch = _DECODE(message)
        self._calls = calls = self._load(batch)
        self.reported = calls.reported
        try:
            replies = self._run_calls(batch, min(count, batch.call_count), calls)
            # The time to pack large writes must not count against the last script.
            self._set_timer(0)
            seconds = monotonic() - began_at
            writes, moves = calls.changes()
        finally:
            self._calls = None
            calls.close()
        outcome = Outcome(replies, tuple(self.reported), tuple(writes), seconds, tuple(moves))
        return [ENCODE(outcome)]

    def command(self, given: list[bytes]) -> Value:
        """Carry out a command of the running script."""
        assert self._calls is not None
        return self._calls.command(given)

    def _run_calls(self, batch: Batch, count: int, calls: BatchCalls) -> list[Reply]:
        replies: list[Reply] = []
        at, reply_bytes, now = 0, 0, monotonic()
        deadline, armed_at = now + batch.seconds_max, 0.0
        for index in range(count):
            self._position[0] = index
            if now > armed_at + TIMER_SLACK_SECONDS:
                self._set_timer(TIMER_SECONDS)
                armed_at = now
            replies.append(self._run_call(batch, at, calls))
            at += 4 + batch.operands[at + 2] + batch.operands[at + 3]
            reply_bytes += size_of(replies[-1])
            now = monotonic()
            if now >= deadline or reply_bytes + calls.written_bytes() > RESULT_BYTES_MAX:
                break
        return replies

    def _run_call(self, batch: Batch, at: int, calls: BatchCalls) -> Reply:
        source = batch.sources[batch.operands[at]]
        function = compiled(self._interpreter, source)
        if not isinstance(function, int):
            return function
        if batch.compiles_only:
            return None
        reply = calls.run(function, at)
        if reply is False:
            return unusual_reply(self._interpreter, source, has_written=calls.has_written())
        return reply


def begin_call(commands: ScriptCommands, batch: Batch, at: int) -> None:
    """Declare the keys of the call at an index of `Batch.operands`."""
    numbers = batch.operands[at + 4 : at + 4 + batch.operands[at + 2]]
    declared = {batch.keys[each - 1]: each for each in numbers}
    commands.begin(declared, is_read_only=batch.operands[at + 1])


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
        raise LimitError(f"{violation}{_origin(source)}") from None
    except Error as error:
        # As in Redis, what it has written before its error stays.
        reply = error_reply(error.text + _origin(source))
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


def _origin(source: bytes) -> str:
    return f" script: {digest_of(source).decode()}"
