"""The string commands. Each gets its arguments with the name first, and in a valid number."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_resp._commands._numbers import (
    I64_MAX,
    add_floats,
    add_integers,
    parse_float,
    parse_integer,
)
from vaylix_resp._wire.values import OK, Error

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from vaylix_resp._commands._entries import Entries
    from vaylix_resp._wire.values import Value

# Milliseconds in the unit of an option, and whether it counts from now.
TIMES: Final = {b"EX": (1000, True), b"PX": (1, True), b"EXAT": (1000, False), b"PXAT": (1, False)}
_WITH_OPERAND: Final = frozenset((*TIMES, b"IFEQ"))
# Options by group. Two of one group exclude each other, but one may be repeated.
_GETEX_OPTIONS: Final = dict.fromkeys((*TIMES, b"PERSIST"), "expiry")
SET_OPTIONS: Final = {
    **dict.fromkeys((*TIMES, b"KEEPTTL"), "expiry"),
    **dict.fromkeys((b"NX", b"XX", b"IFEQ"), "condition"),
    b"GET": "get",
}


def parse_options(words: Sequence[bytes], groups: Mapping[bytes, str]) -> dict[bytes, bytes]:
    """Return the options in upper case, each with its operand or with b""."""
    options: dict[bytes, bytes] = {}
    chosen: dict[str, bytes] = {}
    rest = iter(words)
    for word in rest:
        option = word.upper()
        operand = next(rest, None) if option in _WITH_OPERAND else b""
        if (
            operand is None
            or option not in groups
            or chosen.setdefault(groups[option], option) != option
            or (option == b"IFEQ" and option in options)
        ):
            raise Error("ERR syntax error")
        options[option] = operand
    return options


def _expiry(entries: Entries, name: bytes, options: Mapping[bytes, bytes]) -> int:
    """Return the Unix time that EX, PX, EXAT or PXAT names; 0 without them."""
    for option in options.keys() & TIMES.keys():
        unit_ms, is_relative = TIMES[option]
        amount = parse_integer(options[option])
        expires_at_ms = amount * unit_ms + (entries.now_ms if is_relative else 0)
        if amount <= 0 or expires_at_ms > I64_MAX:
            raise invalid_expire_time(name)
        return expires_at_ms
    return 0


def invalid_expire_time(name: bytes) -> Error:
    """Return the error for a time that is out of range."""
    return Error(f"ERR invalid expire time in '{name.decode().lower()}' command")


def wrong_arity(name: str) -> Error:
    """Return the error for too few or too many arguments."""
    return Error(f"ERR wrong number of arguments for '{name.lower()}' command")


def get(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """GET key."""
    return entries.value(arguments[1])


def get_many(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """MGET key [key ...]: a hash counts as absent."""
    found = [entries.get(key) for key in arguments[1:]]
    return [None if entry is None or entry.kind else entry.value for entry in found]


def set_value(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """SET key value [NX | XX | IFEQ value] [GET] [EX | PX | EXAT | PXAT time | KEEPTTL]."""
    name, key, value, *words = arguments
    options = parse_options(words, SET_OPTIONS)
    expires_at_ms = _expiry(entries, name, options)
    # A SET that does not read its key needs no guard, and so never conflicts.
    entry = entries.get(key) if options.keys() - TIMES.keys() else None
    previous = entries.value(key) if b"GET" in options or b"IFEQ" in options else None
    if b"IFEQ" in options:
        passes = previous == options[b"IFEQ"]
    else:
        passes = (b"XX" if entry is None else b"NX") not in options
    if passes and b"KEEPTTL" in options:
        entries.update(key, value)
    elif passes:
        entries.put(key, value, expires_at_ms)
    if b"GET" in options:
        return previous
    return OK if passes else None


def set_unless_exists(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """SETNX key value, and MSETNX key value [key value ...]."""
    pairs = _pairs(entries, arguments)
    if any(entries.get(key) is not None for key, _ in pairs):
        return 0
    for key, value in pairs:
        entries.put(key, value)
    return 1


def set_many(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """MSET key value [key value ...]."""
    for key, value in _pairs(entries, arguments):
        entries.put(key, value)
    return OK


def _pairs(entries: Entries, arguments: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    if len(arguments) % 2 == 0:
        raise wrong_arity(arguments[0].decode())
    entries.check_size(max(map(len, arguments[2::2])))
    return list(zip(arguments[1::2], arguments[2::2], strict=True))


def set_expiring(option: bytes, entries: Entries, arguments: Sequence[bytes]) -> Value:
    """SETEX and PSETEX key time value."""
    name, key, time, value = arguments
    entries.put(key, value, _expiry(entries, name, {option: time}))
    return OK


def get_and_set(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """GETSET key value."""
    previous = entries.value(arguments[1])
    entries.put(arguments[1], arguments[2])
    return previous


def get_and_delete(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """GETDEL key."""
    previous = entries.value(arguments[1])
    entries.delete(arguments[1])
    return previous


def get_and_expire(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """GETEX key [EX | PX | EXAT | PXAT time | PERSIST]."""
    name, key, *words = arguments
    options = parse_options(words, _GETEX_OPTIONS)
    expires_at_ms = _expiry(entries, name, options)
    value = entries.value(key)
    if value is not None and expires_at_ms:
        entries.expire(key, expires_at_ms)
    elif b"PERSIST" in options:
        entries.persist(key)
    return value


def delete_if_equal(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """DELIFEQ key value."""
    _, key, value = arguments
    return int(entries.value(key) == value and entries.delete(key))


def append(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """APPEND key value."""
    _, key, suffix = arguments
    value = entries.value(key) or b""
    entries.check_size(len(value) + len(suffix))
    entries.update(key, value + suffix)
    return len(value) + len(suffix)


def length(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """STRLEN key."""
    return len(entries.value(arguments[1]) or b"")


def get_range(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """GETRANGE key first last."""
    first, last = parse_integer(arguments[2]), parse_integer(arguments[3])
    value = entries.value(arguments[1]) or b""
    if last < first < 0:
        return b""
    first, last = (max(len(value) + index, 0) if index < 0 else index for index in (first, last))
    return value[first : last + 1]


def set_range(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """SETRANGE key offset value."""
    key, offset, part = arguments[1], parse_integer(arguments[2]), arguments[3]
    if offset < 0:
        raise Error("ERR offset is out of range")
    value = entries.value(key) or b""
    if part:
        entries.check_size(offset + len(part))
        value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
        entries.update(key, value)
    return len(value)


def delta_of(sign: int, arguments: Sequence[bytes]) -> int:
    """Return what INCR, DECR, INCRBY or DECRBY adds."""
    delta = sign * (parse_integer(arguments[2]) if len(arguments) > 2 else 1)
    if delta > I64_MAX:
        raise Error("ERR decrement would overflow")
    return delta


def add(sign: int, entries: Entries, arguments: Sequence[bytes]) -> Value:
    """INCR and DECR key; INCRBY and DECRBY key amount."""
    key, delta = arguments[1], delta_of(sign, arguments)
    value = entries.value(key)
    total = add_integers(0 if value is None else parse_integer(value), delta)
    entries.update(key, b"%d" % total)
    return total


def add_float(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """INCRBYFLOAT key amount."""
    _, key, amount = arguments
    value = entries.value(key)
    total = add_floats(parse_float(b"0" if value is None else value), parse_float(amount))
    entries.update(key, total)
    return total
