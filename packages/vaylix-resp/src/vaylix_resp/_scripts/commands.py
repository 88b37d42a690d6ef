"""`redis.call` by the table of commands. The server checks again whatever is checked here."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol.redis_keys import database_of
from vaylix_resp._commands._table import DataCommand, find_command
from vaylix_resp._commands.databases import with_stored_keys
from vaylix_resp._scripts.entries import name_of
from vaylix_resp._scripts.interpreter import LimitError
from vaylix_resp._scripts.messages import MOVES_MAX, Arguments, command_words_max
from vaylix_resp._wire.values import Error, Status, Value, quoted

if TYPE_CHECKING:
    from vaylix_resp._commands._entries import Entries


class ScriptCommands:
    """Carries out the commands of one batch. `reported` collects `Outcome.commands`."""

    def __init__(self, entries: Entries, reported: set[Arguments] | None = None) -> None:
        self.entries = entries
        self._reported = reported
        self._words_left = command_words_max(len(entries.current))
        # These four describe the running script.
        self.declared: dict[bytes, int] = {}
        self.has_written = False
        self._is_read_only = False
        self._database = 0

    def begin(self, declared: dict[bytes, int], *, is_read_only: bool) -> None:
        """Begin a script; `declared` has the number of each of its stored keys."""
        self.declared, self._is_read_only, self.has_written = declared, is_read_only, False
        # A script without keys can use none, so its database does not matter.
        self._database = database_of(next(iter(declared), b""))

    def call(self, given: list[bytes]) -> Value:
        """Return the reply to a command of the script; raises LimitError."""
        try:
            arguments = with_stored_keys(self._database, given)
            command = find_command(arguments)
            if command is None:
                return self._command_without_keys(arguments)
            keys = command.keys(arguments)
            for key in keys:
                if key not in self.declared:
                    name = quoted(name_of(key))
                    raise LimitError(f"ERR key {name} was not declared; pass it in KEYS")
            if self._is_read_only and command.is_write:
                return Error("ERR Write commands are not allowed from read-only scripts.")
            if self._reported is not None:
                self._report(arguments, self._reported)
            return self.evaluate(command, arguments, keys)
        except Error as error:
            return error.with_traceback(None)

    def evaluate(self, command: DataCommand, arguments: list[bytes], keys: list[bytes]) -> Value:
        """Carry out a command that has passed the checks; raises `Error`."""
        entries = self.entries
        if self.has_written or not command.is_write:
            reply = command.evaluate(entries, arguments)
        else:
            # Entries compare by identity, and each change makes a new one.
            before = [entries.current[key] for key in keys]
            reply = command.evaluate(entries, arguments)
            self.has_written = before != [entries.current[key] for key in keys]
        if len(entries.moves) > MOVES_MAX:
            entries.moves.pop()
        return reply

    def _report(self, arguments: list[bytes], reported: set[Arguments]) -> None:
        """Keep the words that the server needs to authorize a command."""
        keys = self.declared
        kept = [word if word in keys else b"" for word in arguments[1:]]
        called = (arguments[0].upper(), *kept)
        if called not in reported:
            self._words_left -= len(called)
            if self._words_left < 0:
                raise LimitError("ERR the script calls too many different commands")
            reported.add(called)

    def _command_without_keys(self, arguments: list[bytes]) -> Value:
        match [arguments[0].upper(), *arguments[1:]]:
            case [b"TIME"]:
                return [*time_reply(self.entries.now_ms)]
            case [b"PING"]:
                return Status("PONG")
            case [b"PING" | b"ECHO", text]:
                return text
        return Error(
            f"ERR Unknown command called from script: {quoted(arguments[0])}; "
            "scripts have the commands on named keys, TIME, PING and ECHO"
        )


def time_reply(now_ms: int) -> list[bytes]:
    """Return the seconds and the microseconds with which TIME answers."""
    seconds, ms = divmod(now_ms, 1000)
    return [b"%d" % seconds, b"%d" % (ms * 1000)]
