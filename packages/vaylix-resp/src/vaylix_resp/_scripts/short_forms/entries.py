"""The entries of a batch in the worker. They live in Lua tables, where `commands.lua` reaches them.

A hash, or a string that Lua could not hold exactly or cheaply, stays here, and is `true` in Lua.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from vaylix_resp._commands import Entries, Entry, LastEntries, content_of
from vaylix_resp._scripts.commands import time_reply
from vaylix_resp._scripts.entries import name_of
from vaylix_resp._scripts.messages import MOVES_MAX, Write

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from vaylix_protocol.hashes import Hash
    from vaylix_resp._scripts.messages import Batch

LUA_VALUE_BYTES_MAX: Final = 256
_LUA_EXPIRY_MAX: Final = 2**53
# What has changed of a key.
NEW_EXPIRY: Final = 1
NEW_VALUE: Final = 2


class LuaEntries:
    """`table` turns a list into a Lua table; `take_changes` is that of Lua. Keys count from 1."""

    def __init__(
        self, batch: Batch, table: Callable[[list[Any]], Any], take_changes: Callable[[], Any]
    ) -> None:
        self._batch = batch
        self._take_changes = take_changes
        self._held: dict[int, Entry] = {}
        # The size of all values that commands of the table have written.
        self.written_bytes = 0
        self.moves: list[tuple[bytes, bytes]] = []
        self._last = LastEntries()
        values: list[bytes | bool] = []
        for value, expiry, kind in zip(batch.values, batch.expiries, batch.kinds, strict=True):
            content = None if value is None else content_of(value, kind)
            values.append(self._for_lua(len(values) + 1, content, expiry))
        self._values, self._expiries = table(values), table(batch.expiries)
        self._changes, self._last_in_lua = table([]), table([])
        names = table([name_of(key) for key in batch.keys])
        # For `commands.load`.
        tables = (names, self._values, self._expiries, self._changes, self._last_in_lua)
        self.state = (*tables, batch.now_ms, *time_reply(batch.now_ms))

    def copy(self, keys: Iterable[bytes], numbers: dict[bytes, int]) -> Entries:
        """Return the entries of some keys, for a command of the table."""
        current: dict[bytes, Entry | None] = {}
        for key in keys:
            number = numbers[key]
            current[key] = self._entry(number, self._values[number], self._expiries[number])
        return Entries(current, self._batch.now_ms, self._batch.value_bytes_max)

    def update(self, entries: Entries, numbers: dict[bytes, int]) -> None:
        """Keep what a command has changed of a `copy`."""
        self.written_bytes += entries.written_bytes
        if entries.moves and len(self.moves) < MOVES_MAX:
            self.moves += entries.moves
        for key in entries.changed:
            number, entry = numbers[key], entries.current[key]
            value, expiry = (None, 0) if entry is None else (entry.content, entry.expires_at_ms)
            if entry is None and self._changes[number]:
                previous = self._entry(number, self._values[number], self._expiries[number])
                if previous is not None:
                    self._last_in_lua[number] = None
                    self._last.forget(key)
                    if not entries.moves:
                        self._last.keep(key, previous, is_written=True)
            self._held.pop(number, None)
            self._values[number] = self._for_lua(number, value, expiry)
            self._expiries[number] = expiry
            is_replaced = key in entries.replaced or self._changes[number] == NEW_VALUE
            self._changes[number] = NEW_VALUE if is_replaced else NEW_EXPIRY

    def writes(self) -> list[Write]:
        """Return what all scripts have left of the keys that they have changed; call it once."""
        keys, writes = self._batch.keys, []
        while taken := self._take_changes():
            for at in range(0, len(taken), 4):
                number: int = taken[at]
                key, entry = keys[number - 1], self._entry(number, taken[at + 1], taken[at + 2])
                is_deleted = entry is None
                if is_deleted and (last := self._last_in_lua[number]) is not None:
                    entry = self._entry(number, last[1], last[2])
                elif is_deleted and key in self._last.by_key:
                    entry = self._last.by_key[key][0]
                if entry is None:
                    writes.append(Write(key, is_deleted=True))
                else:
                    value = entry.value if taken[at + 3] == NEW_VALUE else None
                    writes.append(Write(key, value, entry.expires_at_ms, is_deleted, entry.kind))
        return writes

    def _entry(self, number: int, value: object, expiry: object) -> Entry | None:
        if isinstance(value, bool):
            return self._held[number] if value else None
        assert isinstance(expiry, int)
        return Entry(value if isinstance(value, bytes) else str(value).encode(), expiry)

    def _for_lua(self, number: int, value: bytes | Hash | None, expiry: int) -> bytes | bool:
        if value is None:
            return False
        if (
            isinstance(value, bytes)
            and len(value) <= LUA_VALUE_BYTES_MAX
            and expiry <= _LUA_EXPIRY_MAX
        ):
            return value
        self._held[number] = Entry(value, expiry)
        return True
