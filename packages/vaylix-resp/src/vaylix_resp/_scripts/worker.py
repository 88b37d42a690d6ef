"""The process that runs scripts. It ends when its socket closes, and so with the server."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_resp._commands import Excerpt, find_command
from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.confinement import confine
from vaylix_resp._scripts.interpreter import Interpreter, LimitError
from vaylix_resp._scripts.messages import (
    COMMAND_WORDS_MAX,
    HEADER,
    MEMORY_BYTES_MAX,
    OUTCOME_BYTES_MAX,
    SECONDS_MAX,
    Batch,
    Call,
    Outcome,
    Token,
    frame,
)
from vaylix_resp._values import Error, Status, Value

if TYPE_CHECKING:
    from collections.abc import Iterator

_SOCKET: Final = 0
# The options on which the permissions of a command depend.
_OPTIONS: Final = (b"IFEQ",)


class Worker:
    """Runs the calls of batches. The server checks again whatever is checked here."""

    def __init__(self) -> None:
        self._interpreter = Interpreter(self._command)
        self._excerpt = Excerpt((), 0)
        self._keys: set[bytes] = set()
        self._is_read_only = False
        self._commands: set[tuple[bytes, ...]] = set()
        self._words = 0

    def run(self, batch: Batch) -> Iterator[Outcome]:
        """Yield the outcome of each call."""
        items = {key: vtp.Item(key, value, 0, expiry) for key, value, expiry in batch.entries}
        for call in batch.calls:
            own = [items[key] for key in call.keys]
            self._excerpt = Excerpt(own, batch.now_ms, batch.value_bytes_max)
            # Its default action ends the process, also inside a C function or a pcall.
            signal.setitimer(signal.ITIMER_REAL, SECONDS_MAX)
            try:
                outcome = self._run(batch.sources[call.source], call)
            except MemoryError:
                text = f"ERR the script needs more than {MEMORY_BYTES_MAX >> 20} MiB of memory"
                outcome = Outcome(_error(text), is_last=True)
            signal.setitimer(signal.ITIMER_REAL, 0)
            if outcome.writes:
                items.update((item.key, item) for item in self._excerpt.items())
            yield outcome

    def _run(self, source: bytes, call: Call) -> Outcome:
        try:
            function = self._interpreter.compile(_without_shebang(source))
        except Error as error:
            return Outcome(_error(error.text), is_compiled=False)
        if call.compile_only:
            return Outcome([(b"_", 0)])
        self._keys, self._commands, self._words = set(call.keys), set(), 0
        self._is_read_only = call.is_read_only
        try:
            reply = self._interpreter.run(function, call.keys, call.arguments)
        except LimitError as error:
            return Outcome(_error(f"{error}{_origin(source)}"), tuple(self._commands))
        except Error as error:
            # As in Redis, what it has written before its error stays.
            reply = _error(error.text + _origin(source))
        return Outcome(reply, tuple(self._commands), self._writes())

    def _command(self, arguments: list[bytes]) -> Value:
        try:
            command = find_command(arguments)
        except Error as error:
            return error
        if command is None:
            return self._command_without_keys(arguments)
        keys = command.keys(arguments)
        for key in keys:
            if key not in self._keys:
                raise LimitError(f"ERR key '{_quoted(key)}' was not declared; pass it in KEYS")
        if command.is_write and self._is_read_only:
            return Error("ERR Write commands are not allowed from read-only scripts.")
        kept = [word if word in self._keys or _is_option(word) else b"" for word in arguments[1:]]
        called = (command.name.encode(), *kept)
        if called not in self._commands:
            self._words += len(called)
            if self._words > COMMAND_WORDS_MAX:
                raise LimitError("ERR the script calls too many different commands")
            self._commands.add(called)
        return self._excerpt.call(arguments)

    def _command_without_keys(self, arguments: list[bytes]) -> Value:
        match [arguments[0].upper(), *arguments[1:]]:
            case [b"TIME"]:
                seconds, ms = divmod(self._excerpt.now_ms, 1000)
                return [b"%d" % seconds, b"%d" % (ms * 1000)]
            case [b"PING"]:
                return Status("PONG")
            case [b"PING" | b"ECHO", text]:
                return text
        return Error(
            f"ERR Unknown command called from script: '{_quoted(arguments[0])}'; "
            "scripts have the commands on named keys, TIME, PING and ECHO"
        )

    def _writes(self) -> tuple[tuple[bytes, ...], ...]:
        writes: dict[bytes, tuple[bytes, ...]] = {}
        for part in self._excerpt.writes(keys_max=1):
            match part:
                case vtp.Del(keys=[key]):
                    writes[key] = (b"DEL", key)
                case vtp.MSet(pairs=[(key, value)]):
                    writes[key] = (b"SET", key, value)
                case vtp.Persist(key=key):
                    writes[key] = (b"PERSIST", key)
                case _:
                    assert isinstance(part, vtp.ExpireMs)
                    (item,) = self._excerpt.items((part.key,))
                    key, time = item.key, b"%d" % item.expires_at_ms
                    written = writes.get(key)
                    writes[key] = (
                        (*written, b"PXAT", time) if written else (b"PEXPIREAT", key, time)
                    )
        return tuple(writes.values())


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
