"""What a connection hands to the service: steps that take effect together."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

from vaylix_resp._direct.translation import direct_part
from vaylix_resp._wire.values import Encoded, Error

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    import vaylix_protocol as vtp
    from vaylix_resp._commands import DataCommand, Excerpt
    from vaylix_resp._direct.translation import DirectPart
    from vaylix_resp._wire.values import Value
    from vaylix_server.wire_protocols import Client

# The runner's reply for a script that it has skipped.
ABANDONED: Final = Error("ERR the request did not run, since its connection or login has ended")

# The memory of the objects for a job, for a step or key, and for a word beyond `size_of`.
_JOB_BYTES: Final = 2048
ENTRY_BYTES: Final = 256
_WORD_BYTES: Final = 40


class Call:
    """A command of the table, with the arguments that `find_command` has accepted."""

    __slots__ = ("arguments", "command", "keys", "name")

    def __init__(self, command: DataCommand, arguments: list[bytes]) -> None:
        self.command = command
        self.arguments = arguments
        # For the audit log.
        self.name = command.name
        self.keys = command.keys(arguments)


@dataclass(frozen=True, slots=True)
class Fixed:
    """A command whose reply does not depend on keys, such as PING within MULTI."""

    name: str
    value: Value


class Script:
    """A script, whose `keys` are UTF-8. The runner authorizes the commands that it calls."""

    def __init__(
        self,
        *,
        name: str,
        runner: ScriptRunner,
        source: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        is_read_only: bool = False,
    ) -> None:
        self.name = name
        self.runner = runner
        self.source = source
        self.keys = keys
        self.arguments = arguments
        self.is_read_only = is_read_only
        # Set by the runner for a script that has passed a limit, so that no conflict repeats it.
        self.failure: Error | None = None


class ScriptRunner(Protocol):
    """Evaluates scripts outside of the event loop."""

    async def run(self, excerpt: Excerpt, scripts: Sequence[tuple[Client, Script]]) -> list[Value]:
        """Evaluate scripts in turn, and return the replies of those that it got to: at least one.

        Their reads and writes must reach `excerpt`, by `evaluate` or `observe`. After a conflict
        the same scripts come again with another excerpt. Calls for other keys may overlap.
        """


Step: TypeAlias = Call | Fixed | Script


class Job:
    """MULTI to EXEC if `is_exec`; otherwise consecutive commands, each with a reply of its own.

    `add` collects what the service must know, so that a long transaction costs no further pass.
    """

    __slots__ = (
        "_direct",
        "_evaluated_keys",
        "_word_count",
        "has_script",
        "is_exec",
        "key_count",
        "keys",
        "may_write",
        "read_keys",
        "size_bytes",
        "steps",
        "value_keys",
        "watched",
    )

    def __init__(self, steps: Iterable[Step] = (), *, is_exec: bool = False) -> None:
        self.is_exec = is_exec
        self.steps: list[Step] = []
        self.watched: dict[bytes, vtp.RevisionGuard] = {}
        # `key_count` counts a key as often as commands name it.
        self.size_bytes = self.key_count = self._word_count = 0
        self.may_write = self.has_script = False
        # All that it names; those whose entries matter; those whose values matter.
        self.keys: set[bytes] = set()
        self.read_keys: set[bytes] = set()
        self.value_keys: set[bytes] = set()
        # Of a transaction: the steps that the server knows, by index, and the keys of all others.
        self._direct: dict[int, DirectPart] = {}
        self._evaluated_keys: set[bytes] = set()
        for step in steps:
            self.add(step)

    @property
    def memory_bytes(self) -> int:
        """About how much memory it takes."""
        entry_count = len(self.steps) + len(self.keys)
        overhead = _JOB_BYTES + ENTRY_BYTES * entry_count + _WORD_BYTES * self._word_count
        return self.size_bytes + overhead

    @property
    def is_direct(self) -> bool:
        """Whether it writes, and the server carries out all its commands without a guard."""
        return self.is_exec and self.may_write and not (self._evaluated_keys or self.has_script)

    def add(self, step: Step) -> None:
        """Append a step."""
        self.steps.append(step)
        self.size_bytes += size_of(step)
        if isinstance(step, Call):
            command, arguments, keys = step.command, step.arguments, step.keys
            self._word_count += len(arguments)
            self.key_count += len(keys)
            self.keys.update(keys)
            if not command.overwrites(arguments):
                self.read_keys.update(keys)
                self.value_keys.update(command.value_keys(arguments))
            self.may_write |= command.is_write
            if self.is_exec and (part := direct_part(arguments)) is not None:
                self._direct[len(self.steps) - 1] = part
            elif self.is_exec:
                self._evaluated_keys.update(keys)
        elif isinstance(step, Script):
            self._word_count += len(step.keys) + len(step.arguments)
            self.key_count += len(step.keys)
            self.keys.update(step.keys)
            self.read_keys.update(step.keys)
            self.value_keys.update(step.keys)
            self.may_write |= not step.is_read_only
            self.has_script = True

    def watch(self, guard: vtp.RevisionGuard) -> None:
        """Let the transaction depend on a guard, unless its key is watched already."""
        if self.watched.setdefault(guard.key, guard) is guard:
            self.size_bytes += len(guard.key)
            for keys in (self.keys, self.read_keys, self._evaluated_keys):
                keys.add(guard.key)

    def partition(self) -> tuple[dict[int, DirectPart], set[bytes]]:
        """Return the steps that the server can carry out, by index, and the keys of the others.

        No key belongs to both kinds, so their order does not matter. The server gets steps only if
        one of them writes: reads alone are cheaper on the copy, where they cannot conflict.
        """
        if self.is_direct:
            return self._direct, set()
        if self.has_script or not (self.may_write and self._direct):
            return {}, self.keys
        calls = {i: step for i in self._direct if isinstance(step := self.steps[i], Call)}
        keys = self._evaluated_keys.copy()
        for index, call in list(calls.items()):
            if not keys.isdisjoint(call.keys):
                keys.update(calls.pop(index).keys)
        writes = any(call.command.is_write for call in calls.values())
        # Commands on several keys can form a chain, which is not worth following.
        if writes and all(keys.isdisjoint(call.keys) for call in calls.values()):
            return {index: self._direct[index] for index in calls}, keys
        return {}, self.keys

    def evaluate_failed(self, values: Sequence[Value]) -> None:
        """Keep the keys of the steps with an error among `values` out of the server's share."""
        for step, value in zip(self.steps, values, strict=True):
            if isinstance(value, Error) and isinstance(step, Call):
                self._evaluated_keys.update(step.keys)


def size_of(step: Step) -> int:
    """Return about how many bytes a step holds."""
    if isinstance(step, Call):
        return _bytes_in(step.arguments)
    if isinstance(step, Script):
        return len(step.source) + _bytes_in(step.keys) + _bytes_in(step.arguments)
    return reply_bytes(step.value)


def reply_bytes(value: Value) -> int:
    """Return about how long the encoding of a reply is, without encoding it."""
    if isinstance(value, int):
        return 0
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
