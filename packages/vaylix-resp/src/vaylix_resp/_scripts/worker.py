"""The process that runs scripts. It ends when its socket closes, and so with the server."""

from __future__ import annotations

import codecs
import mmap
import os
import signal
from time import monotonic
from typing import Final

import msgspec

from vaylix_resp._commands import find_command
from vaylix_resp._commands.databases import database_of, with_stored_keys
from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.confinement import confine
from vaylix_resp._scripts.entries import LuaEntries, name_of
from vaylix_resp._scripts.interpreter import Interpreter, LimitError
from vaylix_resp._scripts.messages import (
    HEADER,
    OUT_OF_MEMORY,
    OUTCOME_BYTES_MAX,
    POSITION_BYTES,
    SECONDS_MAX,
    Batch,
    Outcome,
    Reply,
    Tokens,
    command_words_max,
    frame,
)
from vaylix_resp._wire.values import Error, Status, Value

_SOCKET: Final = 0
_POSITION_FILE: Final = 1
# The options on which the permissions of a command depend.
_OPTIONS: Final = (b"IFEQ",)
# The timer is set again only after this time, so a script may get this much more than its limit.
_TIMER_SLACK_SECONDS: Final = 0.002
# A batch begins no further call once its replies and writes have about this size.
_RESULT_BYTES_MAX: Final = 2 * 1024**2
_TOKEN_BYTES: Final = 64
_ENCODE: Final = msgspec.msgpack.Encoder().encode


class _Calls:
    """One pass over the calls of a batch. The server checks again whatever is checked here."""

    def __init__(self, interpreter: Interpreter, batch: Batch) -> None:
        self._interpreter = interpreter
        self._batch = batch
        self._entries: LuaEntries = interpreter.load(batch)
        self.replies: list[Reply] = []
        self.commands: set[tuple[bytes, ...]] = set()
        self._words_left = command_words_max(len(batch.keys))
        self._reply_bytes = 0
        # Of the current call: its index in the operands; the numbers of its keys, once they are
        # needed; whether a command of the table has changed a key.
        self._at = 0
        self._declared: dict[bytes, int] | None = None
        self._has_written = False

    def run(self, count: int, position: memoryview, began_at: float) -> Outcome:
        """Return the outcome of up to `count` calls; raises LimitError and MemoryError."""
        operands, replies = self._batch.operands, self.replies
        now = monotonic()
        deadline, armed_at = now + self._batch.seconds_max, 0.0
        for index in range(count):
            position[0] = index
            if now > armed_at + _TIMER_SLACK_SECONDS:
                # Its default action ends the process, also inside a C function or a pcall.
                signal.setitimer(signal.ITIMER_REAL, SECONDS_MAX + _TIMER_SLACK_SECONDS)
                armed_at = now
            at, self._declared, self._has_written = self._at, None, False
            replies.append(self._call(self._batch.sources[operands[at]]))
            self._at = at + 4 + operands[at + 2] + operands[at + 3]
            now = monotonic()
            size = self._reply_bytes + self._entries.written_bytes
            if now >= deadline or size > _RESULT_BYTES_MAX:
                break
        writes, moves = tuple(self._entries.writes()), tuple(self._entries.moves)
        return Outcome(replies, tuple(self.commands), writes, now - began_at, moves)

    def _call(self, source: bytes) -> Reply:
        try:
            function = self._interpreter.compile(source)
        except Error as error:
            return _error(error.text, is_compiled=False)
        if self._batch.compiles_only:
            return None
        try:
            reply = self._interpreter.run(function, self._at)
        except LimitError as violation:
            raise LimitError(f"{violation}{_origin(source)}") from None
        except Error as error:
            # As in Redis, what it has written before its error stays.
            reply = _error(error.text + _origin(source))
        if isinstance(reply, bytes):
            self._reply_bytes += len(reply)
        elif isinstance(reply, Tokens):
            reply.has_written = self._has_written or self._interpreter.has_written
            for _, content in reply.tokens:
                self._reply_bytes += _TOKEN_BYTES + (
                    0 if isinstance(content, int) else len(content)
                )
        return reply

    def command(self, given: list[bytes]) -> Value:
        """Carry out a command of the current call by the table."""
        batch, at, declared = self._batch, self._at, self._declared
        if declared is None:
            numbers = batch.operands[at + 4 : at + 4 + batch.operands[at + 2]]
            self._declared = declared = {batch.keys[number - 1]: number for number in numbers}
        try:
            # A script without keys can use none, so its database does not matter.
            arguments = with_stored_keys(database_of(next(iter(declared), b"")), given)
            command = find_command(arguments)
            if command is None:
                return self._command_without_keys(arguments)
            keys = command.keys(arguments)
            for key in keys:
                if key not in declared:
                    name = _quoted(name_of(key))
                    raise LimitError(f"ERR key '{name}' was not declared; pass it in KEYS")
            if batch.operands[at + 1] and command.is_write:
                return Error("ERR Write commands are not allowed from read-only scripts.")
            if batch.reports_commands:
                self._note(arguments, declared)
            entries = self._entries.copy(keys, declared)
            reply = command.evaluate(entries, arguments)
        except Error as error:
            return error.with_traceback(None)
        self._entries.update(entries, declared)
        self._has_written |= bool(entries.changed)
        return reply

    def _note(self, arguments: list[bytes], keys: dict[bytes, int]) -> None:
        """Keep what the server needs to authorize a command."""
        kept = [word if word in keys or _is_option(word) else b"" for word in arguments[1:]]
        called = (arguments[0].upper(), *kept)
        if called not in self.commands:
            self._words_left -= len(called)
            if self._words_left < 0:
                raise LimitError("ERR the script calls too many different commands")
            self.commands.add(called)

    def _command_without_keys(self, arguments: list[bytes]) -> Value:
        match [arguments[0].upper(), *arguments[1:]]:
            case [b"TIME"]:
                return [*self._entries.time]
            case [b"PING"]:
                return Status("PONG")
            case [b"PING" | b"ECHO", text]:
                return text
        return Error(
            f"ERR Unknown command called from script: '{_quoted(arguments[0])}'; "
            "scripts have the commands on named keys, TIME, PING and ECHO"
        )


class Worker:
    """Answers batches. `position` is the shared number that names the running call."""

    def __init__(self, position: memoryview) -> None:
        self._position = position
        self._interpreter = Interpreter(self._command)
        self._calls: _Calls | None = None

    def answer(self, batch: Batch) -> bytes:
        """Return the message with the outcome of a batch; raises MemoryError."""
        count, began_at = batch.call_count, monotonic()
        try:
            while True:
                self._calls = None
                self._calls = calls = _Calls(self._interpreter, batch)
                try:
                    message = _ENCODE(calls.run(count, self._position, began_at))
                    if len(message) <= OUTCOME_BYTES_MAX:
                        return message
                    count, text = len(calls.replies) - 1, "ERR the script writes too much"
                except LimitError as error:
                    count, text = len(calls.replies), str(error)
                # The writes of this call must not count. So the calls before it run again without
                # it, and it is the first of the next batch.
                if not count:
                    seconds = monotonic() - began_at
                    return _ENCODE(Outcome([_error(text)], tuple(calls.commands), (), seconds))
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            self._calls = None

    def _command(self, given: list[bytes]) -> Value:
        assert self._calls is not None
        return self._calls.command(given)


def _is_option(word: bytes) -> bool:
    return word[:8].upper() in _OPTIONS


def _quoted(name: bytes) -> str:
    return name[:128].decode(errors="replace")


def _origin(source: bytes) -> str:
    return f" script: {digest_of(source).decode()}"


def _error(text: str, *, is_compiled: bool = True) -> Tokens:
    return Tokens([(b"-", text.encode(errors="replace"))], is_compiled=is_compiled)


def main() -> None:
    """Serve the socket that is the standard input. The standard output is the shared file."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    # For `client_key`. A confined process cannot import the codec.
    codecs.lookup("unicode_escape")
    position = memoryview(mmap.mmap(_POSITION_FILE, POSITION_BYTES)).cast("q")
    worker, decode = Worker(position), msgspec.msgpack.Decoder(Batch).decode
    with open(_SOCKET, "rb", closefd=False) as source:
        _send(bytes([confine()]))
        while header := source.read(HEADER.size):
            try:
                message = worker.answer(decode(source.read(*HEADER.unpack(header))))
            except MemoryError:
                os._exit(OUT_OF_MEMORY)
            position[0] = 0
            _send(message)


def _send(message: bytes) -> None:
    rest = memoryview(frame(message))
    while rest:
        rest = rest[os.write(_SOCKET, rest) :]
