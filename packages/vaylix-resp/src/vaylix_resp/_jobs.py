"""What a connection hands to the service: steps that take effect together."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

import vaylix_protocol as vtp
from vaylix_resp._values import Encoded, Error

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_resp._commands import DataCommand, Excerpt
    from vaylix_resp._values import Value
    from vaylix_server.wire_protocols import Client

# The runner's reply for a script that it has skipped.
ABANDONED: Final = Error("ERR the script did not run, since its connection or its login has ended")


@dataclass(frozen=True, slots=True)
class Call:
    """A command of the table, with the arguments that `find_command` has accepted."""

    command: DataCommand
    arguments: Sequence[bytes]

    @property
    def name(self) -> str:
        """The name for the audit log."""
        return self.command.name


@dataclass(frozen=True, slots=True)
class Fixed:
    """A command whose reply does not depend on keys, such as PING within MULTI."""

    name: str
    value: Value


@dataclass(eq=False, slots=True, kw_only=True)
class Script:
    """A script, whose `keys` are UTF-8. The runner authorizes the commands that it calls."""

    name: str
    runner: ScriptRunner
    source: bytes
    keys: Sequence[bytes]
    arguments: Sequence[bytes]
    is_read_only: bool = False
    # Set by the runner for a script that has passed a limit, so that no conflict repeats it.
    failure: Error | None = None


class ScriptRunner(Protocol):
    """Evaluates scripts outside of the event loop."""

    async def run(self, excerpt: Excerpt, scripts: Sequence[tuple[Client, Script]]) -> list[Value]:
        """Evaluate scripts in turn, and return the reply of each.

        Their reads and writes must reach `excerpt`, by `call` or `observe`. After a conflict the
        same scripts come again with another excerpt. Calls for other keys may overlap.
        """


Step: TypeAlias = Call | Fixed | Script


@dataclass(frozen=True, slots=True)
class Command:
    """A job of one step, whose reply is that of the step."""

    step: Step


@dataclass(frozen=True, slots=True)
class Exec:
    """MULTI to EXEC. The reply is a list, or the null array if a watched key has changed."""

    steps: Sequence[Step]
    watched: Sequence[vtp.RevisionGuard] = ()


Job: TypeAlias = Command | Exec


def refusal_of(client: Client, step: Step) -> vtp.ErrorReply | None:
    """Return why the server would refuse a step to this client now."""
    if isinstance(step, Call):
        for needed in step.command.needs(step.arguments):
            if (refusal := client.refusal(needed)) is not None:
                return refusal
    elif isinstance(step, Script):
        for key in dict.fromkeys(step.keys):
            refusal = client.refusal(vtp.Get(key))
            if refusal is not None and client.refusal(vtp.Del((key,))) is not None:
                return refusal
        # Without a key, the rate limit and the audit log still count.
        return None if step.keys else client.refusal(vtp.Ping())
    return None


def size_of(step: Step) -> int:
    """Return about how many bytes a step holds."""
    if isinstance(step, Call):
        return _bytes_in(step.arguments)
    if isinstance(step, Script):
        return len(step.source) + _bytes_in(step.keys) + _bytes_in(step.arguments)
    return reply_bytes(step.value)


def reply_bytes(value: Value) -> int:
    """Return about how long the encoding of a reply is, without encoding it."""
    if isinstance(value, bytes):
        return len(value)
    if isinstance(value, list):
        return sum(map(reply_bytes, value)) + 8 * len(value)
    if isinstance(value, Encoded):
        return len(value.resp3)
    if isinstance(value, Error):
        return len(value.text)
    if isinstance(value, dict):
        return reply_bytes([*value, *value.values()])
    return 0


def _bytes_in(words: Sequence[bytes]) -> int:
    # Many empty arguments take memory, too.
    return sum(map(len, words)) + 8 * len(words)
