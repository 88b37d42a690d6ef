"""Checks the commands and writes that the worker reports, and applies the writes.

The worker is not trusted. A script's writes count only if all are to its declared keys, and its
user may make them and call all its commands.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_resp._commands import COMMANDS, find_command
from vaylix_resp._scripts.messages import command_words_max
from vaylix_resp._scripts.process import InvalidResultError
from vaylix_resp._wire.values import Error, error_of

if TYPE_CHECKING:
    from vaylix_resp._commands import Excerpt
    from vaylix_resp._jobs.evaluation import Turn
    from vaylix_resp._jobs.job import Script
    from vaylix_resp._scripts.messages import Arguments, Outcome, Write
    from vaylix_server.wire_protocols import Client


class Effects:
    """The effects of one batch of scripts on an excerpt."""

    def __init__(self, excerpt: Excerpt, turn: Turn) -> None:
        self._excerpt = excerpt
        self._turn = turn
        # By user. On a hot key, most scripts of a batch call the same commands.
        self._allowed: dict[str | None, set[Arguments]] = {}
        # For each key its last new value or deletion, and the later changes of its expiry.
        self._writes: dict[bytes, tuple[Write, ...]] = {}

    async def accept(self, client: Client, script: Script, outcome: Outcome) -> Error | None:
        """Keep all writes for `apply`; or none, and return why or raise InvalidResultError."""
        declared = set(script.keys)
        words = sum(map(len, outcome.commands))
        writes_max = 0 if script.is_read_only else len(declared)
        if words > command_words_max(len(script.keys)) or len(outcome.writes) > writes_max:
            raise InvalidResultError
        needed = [*outcome.commands]
        for write in outcome.writes:
            if write.key not in declared or len(write.value or b"") > self._excerpt.value_bytes_max:
                raise InvalidResultError
            needed.append(_command_of(write) if write.value is None else (b"SET", write.key, b""))
        allowed = self._allowed.setdefault(client.username, set())
        for arguments in needed:
            if arguments not in allowed:
                if (refusal := _refusal(client, declared, arguments)) is not None:
                    return refusal
                allowed.add(arguments)
                await self._turn.end_if_over()
        for write in outcome.writes:
            replaces = write.value is not None or write.is_deleted
            earlier = () if replaces else self._writes.get(write.key, ())
            self._writes[write.key] = (*earlier, write)
        return None

    async def apply(self) -> None:
        """Carry out the accepted writes. A hot key is written once for all scripts."""
        for writes in self._writes.values():
            for arguments in map(_command_of, writes):
                reply = self._excerpt.evaluate(COMMANDS[arguments[0]], arguments)
                assert not isinstance(reply, Error)
            await self._turn.end_if_over()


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
