"""The process that runs scripts. It ends when its socket closes, and so with the server."""

from __future__ import annotations

import codecs
import os
import signal
import time
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_resp._commands import Entries, Entry, find_command
from vaylix_resp._commands.databases import client_key, database_of, with_stored_keys
from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.confinement import confine
from vaylix_resp._scripts.interpreter import Interpreter, LimitError
from vaylix_resp._scripts.messages import (
    HEADER,
    MEMORY_BYTES_MAX,
    OUTCOME_BYTES_MAX,
    SECONDS_MAX,
    Batch,
    Call,
    Outcome,
    Token,
    Write,
    command_words_max,
    frame,
)
from vaylix_resp._wire.values import Error, Status, Value

if TYPE_CHECKING:
    from collections.abc import Iterator

_SOCKET: Final = 0
# The options on which the permissions of a command depend.
_OPTIONS: Final = (b"IFEQ",)


class Worker:
    """Runs the calls of batches. The server checks again whatever is checked here."""

    def __init__(self) -> None:
        self._interpreter = Interpreter(self._command)
        # Of the current call.
        self._entries = Entries({}, 0, 0)
        self._database = 0
        self._is_read_only = False
        self._commands: set[tuple[bytes, ...]] = set()
        self._words_left = 0

    def run(self, batch: Batch) -> Iterator[Outcome]:
        """Yield the outcome of each call, until one ends the batch."""
        deadline = time.monotonic() + batch.seconds_max
        current = {
            key: None if value is None else Entry(value, expiry)
            for key, value, expiry in batch.entries
        }
        for call in batch.calls:
            own = {key: current[key] for key in call.keys}
            self._entries = Entries(own, batch.now_ms, batch.value_bytes_max)
            # Its default action ends the process, also inside a C function or a pcall.
            signal.setitimer(signal.ITIMER_REAL, SECONDS_MAX)
            try:
                outcome = self._run(batch.sources[call.source], call)
            except MemoryError:
                text = f"ERR the script needs more than {MEMORY_BYTES_MAX >> 20} MiB of memory"
                outcome = Outcome(_error(text), is_last=True)
            signal.setitimer(signal.ITIMER_REAL, 0)
            if outcome.writes:
                current.update(own)
            outcome.ends_batch = time.monotonic() >= deadline
            yield outcome
            if outcome.ends_batch:
                return

    def _run(self, source: bytes, call: Call) -> Outcome:
        try:
            function = self._interpreter.compile(_without_shebang(source))
        except Error as error:
            return Outcome(_error(error.text), is_compiled=False)
        if call.compile_only:
            return Outcome([(b"_", 0)])
        self._commands, self._words_left = set(), command_words_max(len(call.keys))
        self._is_read_only = call.is_read_only
        # A script without keys can use none, so its database does not matter.
        self._database = database_of(call.keys[0]) if call.keys else 0
        names = list(map(_name_of, call.keys))
        try:
            reply = self._interpreter.run(function, names, call.arguments)
        except LimitError as error:
            return Outcome(_error(f"{error}{_origin(source)}"), tuple(self._commands))
        except Error as error:
            # As in Redis, what it has written before its error stays.
            reply = _error(error.text + _origin(source))
        return Outcome(reply, tuple(self._commands), self._writes())

    def _command(self, given: list[bytes]) -> Value:
        try:
            arguments = with_stored_keys(self._database, given)
            command = find_command(arguments)
            if command is None:
                return self._command_without_keys(arguments)
            for key in command.keys(arguments):
                if key not in self._entries.current:
                    name = _quoted(_name_of(key))
                    raise LimitError(f"ERR key '{name}' was not declared; pass it in KEYS")
            if self._is_read_only and command.is_write:
                return Error("ERR Write commands are not allowed from read-only scripts.")
            self._note(arguments)
            return command.evaluate(self._entries, arguments)
        except Error as error:
            return error.with_traceback(None)

    def _note(self, arguments: list[bytes]) -> None:
        """Keep what the server needs to authorize a command."""
        keys = self._entries.current
        kept = [word if word in keys or _is_option(word) else b"" for word in arguments[1:]]
        called = (arguments[0].upper(), *kept)
        if called not in self._commands:
            self._words_left -= len(called)
            if self._words_left < 0:
                raise LimitError("ERR the script calls too many different commands")
            self._commands.add(called)

    def _command_without_keys(self, arguments: list[bytes]) -> Value:
        match [arguments[0].upper(), *arguments[1:]]:
            case [b"TIME"]:
                seconds, ms = divmod(self._entries.now_ms, 1000)
                return [b"%d" % seconds, b"%d" % (ms * 1000)]
            case [b"PING"]:
                return Status("PONG")
            case [b"PING" | b"ECHO", text]:
                return text
        return Error(
            f"ERR Unknown command called from script: '{_quoted(arguments[0])}'; "
            "scripts have the commands on named keys, TIME, PING and ECHO"
        )

    def _writes(self) -> tuple[Write, ...]:
        entries, writes = self._entries, []
        for key in entries.changed:
            entry = entries.current[key]
            if entry is None:
                writes.append(Write(key, is_deleted=True))
            else:
                value = entry.value if key in entries.replaced else None
                writes.append(Write(key, value, entry.expires_at_ms))
        return tuple(writes)


def _name_of(stored: bytes) -> bytes:
    """Return the client's name of a key."""
    name = client_key(stored)
    assert name is not None
    return name


def _is_option(word: bytes) -> bool:
    return word[:8].upper() in _OPTIONS


def _without_shebang(source: bytes) -> bytes:
    return b"--" + source if source.startswith(b"#!") else source


def _quoted(name: bytes) -> str:
    return name[:128].decode(errors="replace")


def _origin(source: bytes) -> str:
    return f" script: {digest_of(source).decode()}"


def _error(text: str) -> list[Token]:
    return [(b"-", text.encode(errors="replace"))]


def main() -> None:
    """Serve the socket that is the standard input."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    # For `client_key`. A confined process cannot import the codec.
    codecs.lookup("unicode_escape")
    worker = Worker()
    decode, encode = msgspec.msgpack.Decoder(Batch).decode, msgspec.msgpack.Encoder().encode
    with open(_SOCKET, "rb", closefd=False) as source:
        _send(bytes([confine()]))
        while header := source.read(HEADER.size):
            for outcome in worker.run(decode(source.read(*HEADER.unpack(header)))):
                message = encode(outcome)
                if len(message) > OUTCOME_BYTES_MAX:
                    outcome.is_last = True
                    message = encode(
                        Outcome(_error("ERR the script writes too much"), is_last=True)
                    )
                _send(message)
                if outcome.is_last:
                    return


def _send(message: bytes) -> None:
    rest = memoryview(frame(message))
    while rest:
        rest = rest[os.write(_SOCKET, rest) :]
