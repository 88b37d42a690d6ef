"""Checks the commands and writes that the worker reports, and applies the writes.

The worker is not trusted. A script's writes count only if all are to its declared keys, and its
user may make them and call all its commands.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_resp._commands import COMMANDS, find_command
from vaylix_resp._scripts.messages import command_words_max
from vaylix_resp._scripts.process import InvalidResultError
from vaylix_resp._values import Error, error_of

if TYPE_CHECKING:
    from vaylix_resp._commands import Excerpt
    from vaylix_resp._evaluation import Turn
    from vaylix_resp._jobs import Script
    from vaylix_resp._scripts.messages import Arguments, Outcome, Write
    from vaylix_server.wire_protocols import Client


class Effects:
    """The effects of one batch of scripts on an excerpt."""

    def __init__(self, excerpt: Excerpt, turn: Turn) -> None:
        self._excerpt = excerpt
        self._turn = turn
        # By user. On a hot key, most scripts of a batch call the same commands.
        self._allowed: dict[str | None, set[Arguments]] = {}

    async def apply(self, client: Client, script: Script, outcome: Outcome) -> Error | None:
        """Carry out all writes; or none, and return the refusal or raise InvalidResultError."""
        excerpt, turn, declared = self._excerpt, self._turn, set(script.keys)
        words = sum(map(len, outcome.commands))
        writes_max = 0 if script.is_read_only else len(declared)
        if words > command_words_max(len(script.keys)) or len(outcome.writes) > writes_max:
            raise InvalidResultError
        writes, needed = [], [*outcome.commands]
        for write in outcome.writes:
            if write.key not in declared or len(write.value or b"") > excerpt.value_bytes_max:
                raise InvalidResultError
            arguments = _command_of(write)
            writes.append(arguments)
            needed.append(arguments if write.value is None else (b"SET", write.key, b""))
        allowed = self._allowed.setdefault(client.username, set())
        for arguments in needed:
            if arguments not in allowed:
                if (refusal := _refusal(client, declared, arguments)) is not None:
                    return refusal
                allowed.add(arguments)
                await turn.end_if_over()
        for arguments in writes:
            reply = excerpt.evaluate(COMMANDS[arguments[0]], arguments)
            assert not isinstance(reply, Error)
            await turn.end_if_over()
        return None


def _command_of(write: Write) -> Arguments:
    """Return the command that makes a write. It fails only for a value that is too large."""
    key, value, expiry = write.key, write.value, write.expires_at_ms
    if value is not None:
        return (b"SET", key, value, b"PXAT", b"%d" % expiry) if expiry else (b"SET", key, value)
    if write.is_deleted:
        return b"DEL", key
    return (b"PEXPIREAT", key, b"%d" % expiry) if expiry else (b"PERSIST", key)


def _refusal(client: Client, declared: set[bytes], arguments: Arguments) -> Error | None:
    try:
        command = find_command(arguments)
    except Error:
        command = None
    if command is None or not declared.issuperset(command.keys(arguments)):
        raise InvalidResultError
    for needed in command.needs(arguments):
        if (refusal := client.refusal(needed)) is not None:
            return error_of(refusal)
    return None
