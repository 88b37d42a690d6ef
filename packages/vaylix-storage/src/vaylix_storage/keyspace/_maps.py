"""The effect and the result of the commands on the fields of a hash, as in `_semantics.py`.

A malformed value counts as one of another kind. A command that changes no field keeps the version
and the revision of its key.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from vaylix_storage import commands as c
from vaylix_storage.keyspace._entry import Entry, make_entry
from vaylix_storage.keyspace._packed_map import MALFORMED, PackedMap
from vaylix_storage.keyspace._results import CommandFailure, FailureCode, SimpleResult

if TYPE_CHECKING:
    from vaylix_storage.keyspace._semantics import KeyspaceState

_KIND: Final = 1
_CANONICAL: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_I64: Final = range(-(2**63), 2**63)


class _Unpacked(bytes):
    """A placeholder for the value of a hash that stays decoded between commands."""

    fields: PackedMap


def unpacked(entry: Entry) -> Entry:
    """Return an entry that these commands need not copy. No other command may use its value."""
    try:
        return _with_value(entry, _placeholder(_fields_of(entry)))
    except MALFORMED:
        return entry


def packed(entry: Entry) -> Entry:
    """Undo `unpacked`."""
    value = entry.value
    return _with_value(entry, value.fields.encode()) if isinstance(value, _Unpacked) else entry


def read(state: KeyspaceState, command: c.MapGet | c.MapLen, now_ms: int) -> SimpleResult:
    """`MapGet` and `MapLen`."""
    try:
        fields = _fields_of(state.table.find(command.key, now_ms))
        if isinstance(command, c.MapLen):
            return fields.count()
        return tuple(map(fields.get, command.names)) if command.names else fields.words()
    except MALFORMED:
        return CommandFailure(FailureCode.WRONG_KIND, command.key)


def edit(
    state: KeyspaceState, command: c.MapSet | c.MapDel | c.MapAdd, now_ms: int
) -> int | CommandFailure:
    """`MapSet`, `MapDel` and `MapAdd`."""
    table, key = state.table, command.key
    entry = table.find(key, now_ms)
    table.edited_bytes += 0 if entry is None else len(entry.value)
    try:
        fields = _fields_of(entry).copy()
        result, is_changed = _change(fields, command)
    except MALFORMED:
        return CommandFailure(FailureCode.WRONG_KIND, key)
    if not is_changed:
        return result
    if isinstance(command, c.MapDel):
        if not fields.drop_empty_pages():
            table.drop(key)
            return result
    elif fields.size > (bytes_max := command.value_bytes_max) and len(fields.encode()) > bytes_max:
        return CommandFailure(FailureCode.VALUE_TOO_LARGE, key, b"", fields.size, bytes_max)
    entry = entry or make_entry(b"", 0, 0, 0)
    value = _placeholder(fields) if isinstance(entry.value, _Unpacked) else fields.encode()
    version = min(entry.version + 1, c.U64_MAX)
    table.put(key, make_entry(value, version, entry.expires_at_ms, table.revision, _KIND))
    return result


def _change(
    fields: PackedMap, command: c.MapSet | c.MapDel | c.MapAdd
) -> tuple[int | CommandFailure, bool]:
    """Return the result of an edit, and whether it has written or removed a field."""
    if isinstance(command, c.MapAdd):
        stored = fields.get(command.name)
        if stored is not None and not (_CANONICAL.fullmatch(stored) and int(stored) in _I64):
            return CommandFailure(FailureCode.NOT_AN_INTEGER, command.key), False
        if (total := int(stored or 0) + command.delta) not in _I64:
            return CommandFailure(FailureCode.NUMERIC_OVERFLOW, command.key), False
        fields.put(command.name, b"%d" % total)
        return total, True
    count = 0
    if isinstance(command, c.MapDel):
        for name in command.names:
            count -= fields.put(name, None)
        return count, count > 0
    for name, value in command.pairs:
        count += (is_new := fields.get(name) is None)
        if is_new or not command.if_absent:
            fields.put(name, value)
    return count, bool(count if command.if_absent else command.pairs)


def _fields_of(entry: Entry | None) -> PackedMap:
    if entry is None:
        return PackedMap()
    if entry.kind != _KIND:
        raise ValueError("the entry is no hash")
    return entry.value.fields if isinstance(entry.value, _Unpacked) else PackedMap(entry.value)


def _placeholder(fields: PackedMap) -> bytes:
    value = _Unpacked()
    value.fields = fields
    return value


def _with_value(entry: Entry, value: bytes) -> Entry:
    return make_entry(value, entry.version, entry.expires_at_ms, entry.revision, entry.kind)
