"""The hash commands. Each gets its arguments with the name first, and in a valid number."""

from __future__ import annotations

from operator import itemgetter
from typing import TYPE_CHECKING, Final

from vaylix_resp._commands._numbers import (
    add_floats,
    add_integers,
    parse_cursor,
    parse_float,
    parse_integer,
)
from vaylix_resp._commands._strings import wrong_arity
from vaylix_resp._commands.patterns import checked_pattern
from vaylix_resp._wire.values import FIELD_NOT_AN_INTEGER, OK, Error, Listing

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_resp._commands._entries import Entries
    from vaylix_resp._wire.values import Value

# These bound the time of one HSCAN. The work is bytes of field names times bytes of the pattern.
_SCAN_FIELDS_MAX: Final = 2048
_SCAN_WORK_MAX: Final = 32 * 1024 * 1024
# Of an iteration without COUNT. Each call copies the hash, so a fixed page would be quadratic.
_SCAN_CALLS: Final = 32


def _field(entries: Entries, arguments: Sequence[bytes]) -> bytes | None:
    return entries.hash(arguments[1]).fields.get(arguments[2])


def get(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HGET key field."""
    return _field(entries, arguments)


def get_many(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HMGET key field [field ...]."""
    return [*map(entries.hash(arguments[1]).fields.get, arguments[2:])]


def exists(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HEXISTS key field."""
    return 0 if _field(entries, arguments) is None else 1


def length(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HSTRLEN key field."""
    return len(_field(entries, arguments) or b"")


def count(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HLEN key."""
    return entries.hash(arguments[1]).fields.count()


def get_all(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HGETALL key."""
    return Listing(entries.hash(arguments[1]).pages(), is_map=True)


def list_each(first: int, entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HKEYS and HVALS key; `first` is 0 for the names, and 1 for the values."""
    pages = entries.hash(arguments[1]).pages()
    return Listing(map(itemgetter(slice(first, None, 2)), pages), is_map=False)


def set_fields(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HSET key field value [field value ...]."""
    if len(arguments) % 2:
        raise wrong_arity(arguments[0].decode())
    changes = {arguments[at]: arguments[at + 1] for at in range(2, len(arguments), 2)}
    return entries.set_fields(arguments[1], changes)


def set_many(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HMSET key field value [field value ...]."""
    set_fields(entries, arguments)
    return OK


def set_unless_exists(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HSETNX key field value."""
    return set_fields(entries, arguments) if _field(entries, arguments) is None else 0


def delete(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HDEL key field [field ...]. The key is deleted with its last field."""
    key = arguments[1]
    rest, gained = entries.hash(key).updated(dict.fromkeys(arguments[2:]))
    if not rest.size:
        entries.delete(key)
    elif gained:
        entries.update(key, rest)
    return -gained


def add(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HINCRBY key field amount."""
    delta, stored = parse_integer(arguments[3]), _field(entries, arguments)
    try:
        number = 0 if stored is None else parse_integer(stored)
    except Error:
        raise Error(FIELD_NOT_AN_INTEGER) from None
    total = add_integers(number, delta)
    entries.set_fields(arguments[1], {arguments[2]: b"%d" % total})
    return total


def add_float(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HINCRBYFLOAT key field amount."""
    delta = parse_float(arguments[3])
    if delta is None:
        raise Error("ERR value is NaN or Infinity")
    stored = _field(entries, arguments)
    try:
        number = parse_float(b"0" if stored is None else stored)
    except Error:
        raise Error("ERR hash value is not a float") from None
    total = add_floats(number, delta)
    entries.set_fields(arguments[1], {arguments[2]: total})
    return total


def scan(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]."""
    cursor, fields = parse_cursor(arguments[2]), entries.hash(arguments[1]).fields
    # As in Redis, the options are not checked for a missing key.
    text, wanted, has_values = _scan_options(arguments[3:] if fields.size else ())
    wanted = min(wanted or max(10, fields.count() // _SCAN_CALLS), _SCAN_FIELDS_MAX)
    pattern, visited, work = checked_pattern(text), 0, 0
    found: list[Value] = []
    while visited < wanted:
        page, following = fields.page(cursor)
        work += pattern.size * sum(map(len, page[::2]))
        if work > _SCAN_WORK_MAX:
            if not visited:
                raise Error("ERR the pattern is too long for field names of this size; shorten it")
            break
        for name, value in zip(page[::2], page[1::2], strict=True):
            if pattern.matches(name):
                found += [name, value] if has_values else [name]
        cursor, visited = following, visited + len(page) // 2
        if not cursor:
            break
    return [b"%d" % cursor, found]


def _scan_options(words: Sequence[bytes]) -> tuple[bytes, int, bool]:
    """Return the pattern, the COUNT or 0, and whether the reply has values."""
    text, wanted, has_values = b"*", 0, True
    rest = iter(words)
    for word in rest:
        option = word.upper()
        operand = next(rest, None) if option in (b"MATCH", b"COUNT") else None
        if option == b"NOVALUES":
            has_values = False
        elif option == b"MATCH" and operand is not None:
            text = operand
        elif operand is None or (wanted := parse_integer(operand)) < 1:
            raise Error("ERR syntax error")
    return text, wanted, has_values
