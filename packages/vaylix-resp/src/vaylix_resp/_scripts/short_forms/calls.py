"""Runs scripts with `commands.lua`, and the commands that it declines by the Python table."""

from __future__ import annotations

from importlib.resources import files
from typing import TYPE_CHECKING, Any

from vaylix_resp._commands import Entries
from vaylix_resp._scripts.calls import BatchCalls, PythonRunner, begin_call
from vaylix_resp._scripts.commands import ScriptCommands
from vaylix_resp._scripts.interpreter import usual_reply
from vaylix_resp._scripts.numbers import number_text
from vaylix_resp._scripts.short_forms.entries import (
    LUA_VALUE_BYTES_MAX,
    NEW_EXPIRY,
    NEW_VALUE,
    LuaEntries,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_resp._commands import DataCommand
    from vaylix_resp._scripts.interpreter import Interpreter
    from vaylix_resp._scripts.messages import Batch, Reply, Write
    from vaylix_resp._wire.values import Value


def new_short_form_runner(
    interpreter: Interpreter, position: memoryview, set_timer: Callable[[float], object]
) -> PythonRunner:
    """Return a runner for batches that do not report their commands."""
    source = (files("vaylix_resp._scripts.short_forms") / "commands.lua").read_bytes()
    module = interpreter.use_module(source, number_text, LUA_VALUE_BYTES_MAX, NEW_EXPIRY, NEW_VALUE)
    return PythonRunner(
        interpreter, position, set_timer, lambda batch: _Calls(interpreter, batch, module)
    )


class _Commands(ScriptCommands):
    """Evaluates each command on a copy of its keys."""

    def __init__(self, batch: Batch, lua_entries: LuaEntries) -> None:
        super().__init__(Entries({}, batch.now_ms, batch.value_bytes_max))
        self._lua_entries = lua_entries

    def evaluate(self, command: DataCommand, arguments: list[bytes], keys: list[bytes]) -> Value:
        self.entries = self._lua_entries.copy(keys, self.declared)
        reply = super().evaluate(command, arguments, keys)
        if self.entries.changed:
            self._lua_entries.update(self.entries, self.declared)
        return reply


class _Calls(BatchCalls):
    def __init__(self, interpreter: Interpreter, batch: Batch, module: dict[bytes, Any]) -> None:
        super().__init__()
        self._interpreter = interpreter
        self._batch = batch
        self._module = module
        self._start = module[b"start"]
        interpreter.collect_garbage()
        self._entries = LuaEntries(batch, interpreter.table_from, module[b"take_changes"])
        # The short forms do not check the limit of a value.
        is_short = batch.value_bytes_max >= LUA_VALUE_BYTES_MAX
        module[b"load"](interpreter.table_from(batch.operands), is_short, *self._entries.state)
        # Most batches never need the table.
        self._commands: _Commands | None = None
        # The running call and the last call that has used the table, as indexes of the operands.
        self._at = self._begun_at = -1

    def run(self, function: int, at: int) -> Reply:
        self._at = at
        return usual_reply(self._start(function, at))

    def command(self, given: list[bytes]) -> Value:
        commands = self._commands
        if commands is None:
            self._commands = commands = _Commands(self._batch, self._entries)
        if self._begun_at != self._at:
            self._begun_at = self._at
            begin_call(commands, self._batch, self._at)
        # The command may write into tables of Lua.
        self._interpreter.check_memory(0)
        return commands.call(given)

    def has_written(self) -> bool:
        commands = self._commands
        if commands is not None and self._begun_at == self._at and commands.has_written:
            return True
        return bool(self._module[b"has_written"]())

    def written_bytes(self) -> int:
        return self._entries.written_bytes

    def changes(self) -> tuple[list[Write], list[tuple[bytes, bytes]]]:
        return self._entries.writes(), self._entries.moves

    def close(self) -> None:
        self._module[b"load"]()
