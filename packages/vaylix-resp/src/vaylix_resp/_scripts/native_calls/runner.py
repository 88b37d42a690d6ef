"""Runs a batch in native code, and the commands that this code declines by the Python table.

Each key has one owner. Python takes the keys of such a command, and puts them back afterwards.
It keeps a large value until the batch ends, so that no later command copies or decodes it again.
"""

from __future__ import annotations

import os
import struct
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_resp._commands._entries import Entries, Entry, content_of
from vaylix_resp._scripts.calls import ENCODE, compiled, size_of, unusual_reply
from vaylix_resp._scripts.commands import ScriptCommands
from vaylix_resp._scripts.entries import latest_entry, writes_of
from vaylix_resp._scripts.interpreter import lua_library
from vaylix_resp._scripts.limits import NATIVE_VALUE_BYTES_MAX
from vaylix_storage import encoded

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_resp._commands._table import DataCommand
    from vaylix_resp._scripts.interpreter import Interpreter
    from vaylix_resp._scripts.messages import Tokens
    from vaylix_resp._scripts.native_calls._native import NativeCalls
    from vaylix_resp._wire.values import Value

# The MessagePack of an `Outcome` in front of the number of its replies, and of its writes.
_BEFORE_REPLIES: Final = b"\x95\xdd"
_BEFORE_WRITES: Final = b"\x90\xdd"
_WITH_COUNT: Final = struct.Struct(">2sI").pack
# The end of a `Batch` that neither `compiles_only` nor `is_reported`.
USUAL_BATCH_END: Final = b"\xc2\xc2"


def new_native_runner(
    interpreter: Interpreter, position: memoryview, set_timer: Callable[[float], object]
) -> NativeRunner | None:
    """Return None without the native modules, or if lupa does not export the C API of Lua."""
    if not encoded.IS_NATIVE:
        return None
    try:
        from vaylix_resp._scripts.native_calls import _native  # noqa: PLC0415 - it is optional.
    except ImportError:
        return None
    native = _native.NativeCalls(interpreter.functions, position, set_timer)
    path, executor = os.fsencode(_native.__file__), encoded.executor_capsule()
    if not native.attach(lua_library(), executor, lambda: interpreter.use_native(path)):
        return None
    return NativeRunner(native, interpreter, position)


class _Commands(ScriptCommands):
    """Its entries are those that Python owns."""

    def __init__(self, native: NativeCalls) -> None:
        now_ms, value_bytes_max = native.settings()
        super().__init__(Entries({}, now_ms, value_bytes_max))
        self._native = native
        # Of the call that `begin` was told of.
        self.position = -1

    def evaluate(self, command: DataCommand, arguments: list[bytes], keys: list[bytes]) -> Value:
        entries = self.entries
        for key in keys:
            if key not in entries.current:
                self._take(key)
        written_bytes = entries.written_bytes
        try:
            return super().evaluate(command, arguments, keys)
        finally:
            self._native.python_bytes += entries.written_bytes - written_bytes
            for key in keys:
                if key in entries.current:
                    self._put_back_if_small(key)

    def _take(self, key: bytes) -> None:
        entries, number = self.entries, self.declared[key]
        value, kind, expires_at_ms, is_absent, is_changed, is_replaced = self._native.take(number)
        entry = None if value is None else Entry(content_of(value, kind), expires_at_ms)
        entries.current[key] = None if is_absent else entry
        if is_absent and entry is not None:
            entries.last.keep(key, entry, is_written=True)
        if is_changed:
            entries.changed.add(key)
        if is_replaced:
            entries.replaced.add(key)

    def _put_back_if_small(self, key: bytes) -> None:
        entries = self.entries
        entry = latest_entry(entries, key)
        if entry is None or entry.size <= NATIVE_VALUE_BYTES_MAX:
            is_absent = entries.current.pop(key) is None
            is_changed, is_replaced = key in entries.changed, key in entries.replaced
            self._native.put_back(self.declared[key], entry, is_absent, is_changed, is_replaced)
            entries.last.forget(key)


class NativeRunner:
    """Does the work of `PythonRunner` for a batch that ends with `USUAL_BATCH_END`."""

    def __init__(self, native: NativeCalls, interpreter: Interpreter, position: memoryview) -> None:
        self._native = native
        self._interpreter = interpreter
        self._position = position
        # Most batches never need it.
        self._commands: _Commands | None = None

    def run(self, message: bytes, count: int, began_at: float) -> list[bytes]:
        """See `PythonRunner.run`."""
        try:
            reply_count, replies, write_count, writes = self._native.run(message, count, self)
        finally:
            commands, self._commands = self._commands, None
        seconds = monotonic() - began_at
        held = [] if commands is None else [ENCODE(each) for each in writes_of(commands.entries)]
        return [
            _WITH_COUNT(_BEFORE_REPLIES, reply_count),
            *replies,
            _WITH_COUNT(_BEFORE_WRITES, write_count + len(held)),
            writes,
            *held,
            ENCODE(seconds),
            ENCODE(() if commands is None else commands.entries.moves),
        ]

    def command(self, given: list[bytes]) -> Value:
        """Carry out a command of the running script by the table."""
        commands = self._commands
        if commands is None:
            self._commands = commands = _Commands(self._native)
        if commands.position != self._position[0]:
            commands.position = self._position[0]
            declared, is_read_only = self._native.current_call()
            commands.begin(declared, is_read_only=is_read_only)
        return commands.call(given)

    def compile(self, source: bytes) -> int | bytes:
        """Return the number of a script's function, or the encoded error of its syntax."""
        function = compiled(self._interpreter, source)
        return function if isinstance(function, int) else self._encoded(function)

    def unusual_reply(self, source: bytes, has_written: bool, /) -> bytes:  # noqa: FBT001
        """Return the encoded reply of the script that has just ended."""
        commands = self._commands
        if commands is not None and commands.position == self._position[0]:
            has_written |= commands.has_written
        return self._encoded(unusual_reply(self._interpreter, source, has_written=has_written))

    def _encoded(self, reply: Tokens) -> bytes:
        self._native.python_bytes += size_of(reply)
        return ENCODE(reply)
