"""The key commands. Each gets its arguments with the name first, and in a valid number."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol.redis_keys import DATABASE_COUNT
from vaylix_resp._commands._entries import TYPE_NAMES
from vaylix_resp._commands._numbers import I64_MAX, I64_MIN, parse_integer
from vaylix_resp._commands._strings import invalid_expire_time
from vaylix_resp._wire.values import OK, Error, Status, quoted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_resp._commands._entries import Entries
    from vaylix_resp._wire.values import Value

_SAME_KEY: Final = "ERR source and destination objects are the same"


def parse_database(word: bytes) -> int:
    """Return the number of a database; raises Redis's `Error` for anything else."""
    number = parse_integer(word)
    if not 0 <= number < DATABASE_COUNT:
        raise Error(f"ERR DB index is out of range; use 0 to {DATABASE_COUNT - 1}")
    return number


def delete(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """DEL and UNLINK key [key ...]."""
    return sum(map(entries.delete, arguments[1:]))


def count_existing(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """EXISTS and TOUCH key [key ...]: a key that is named twice counts twice."""
    return sum(entries.get(key) is not None for key in arguments[1:])


def type_of(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """TYPE key."""
    entry = entries.get(arguments[1])
    return Status("none" if entry is None else TYPE_NAMES[entry.kind])


def rename(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """RENAME source destination."""
    _, source, destination = arguments
    entry = entries.get(source)
    if entry is None:
        raise Error("ERR no such key")
    if source != destination:
        entries.put(destination, entry.content, entry.expires_at_ms)
        entries.delete(source)
        entries.last.forget(source)
        entries.moves.append((source, destination))
    return OK


def rename_unless_exists(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """RENAMENX source destination."""
    _, source, destination = arguments
    if entries.get(source) is not None and entries.get(destination) is not None:
        return 0
    rename(entries, arguments)
    return 1


def copy(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """COPY source destination [DB database] [REPLACE]; the destination is a stored key already."""
    _, source, destination, *words = arguments
    replaces = False
    rest = iter(words)
    for word in rest:
        if word.upper() == b"REPLACE":
            replaces = True
        elif word.upper() != b"DB" or (database := next(rest, None)) is None:
            raise Error("ERR syntax error")
        else:
            parse_database(database)
    if source == destination:
        raise Error(_SAME_KEY)
    entry = entries.get(source)
    if entry is None or (not replaces and entries.get(destination) is not None):
        return 0
    entries.put(destination, entry.content, entry.expires_at_ms)
    return 1


def move(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """MOVE key database, with the stored key of the destination in place of the database."""
    _, source, destination = arguments
    if source == destination:
        raise Error(_SAME_KEY)
    return 0 if entries.get(source) is None else rename_unless_exists(entries, arguments)


def expire(
    entries: Entries, arguments: Sequence[bytes], *, unit_ms: int, is_relative: bool
) -> Value:
    """EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT key time [NX | XX | GT | LT]."""
    name, key, time = arguments[0], arguments[1], arguments[2]
    conditions = _conditions(arguments[3:]) if len(arguments) > 3 else None
    time_ms = parse_integer(time) * unit_ms
    expires_at_ms = time_ms + (entries.now_ms if is_relative else 0)
    if time_ms < I64_MIN or expires_at_ms > I64_MAX:
        raise invalid_expire_time(name)
    entry = entries.get(key)
    if entry is None:
        return 0
    if conditions and conditions & _failing_conditions(entry.expires_at_ms, expires_at_ms):
        return 0
    entries.expire(key, expires_at_ms)
    return 1


def _failing_conditions(old_ms: int, new_ms: int) -> set[bytes]:
    # A key without an expiry lives longer than any with one.
    if not old_ms:
        return {b"XX", b"GT"}
    if new_ms == old_ms:
        return {b"NX", b"GT", b"LT"}
    return {b"NX", b"GT" if new_ms < old_ms else b"LT"}


def _conditions(words: Sequence[bytes]) -> set[bytes]:
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise Error(f"ERR Unsupported option {quoted(word)[1:-1]}")
    conditions = {word.upper() for word in words}
    if b"NX" in conditions and len(conditions) > 1:
        raise Error("ERR NX and XX, GT or LT options at the same time are not compatible")
    if conditions >= {b"GT", b"LT"}:
        raise Error("ERR GT and LT options at the same time are not compatible")
    return conditions


def expiry(
    entries: Entries, arguments: Sequence[bytes], *, unit_ms: int, is_relative: bool
) -> Value:
    """TTL, PTTL, EXPIRETIME and PEXPIRETIME key."""
    entry = entries.get(arguments[1])
    if entry is None:
        return -2
    return shown_expiry(entry.expires_at_ms, entries.now_ms if is_relative else 0, unit_ms)


def shown_expiry(expires_at_ms: int, since_ms: int, unit_ms: int) -> int:
    """Return the time from `since_ms` to an expiry, rounded to the nearest; -1 without one."""
    if not expires_at_ms:
        return -1
    # Over VTP2 a key can get an expiry that no Redis client could parse.
    return (min(expires_at_ms - since_ms, I64_MAX) + unit_ms // 2) // unit_ms


def persist(entries: Entries, arguments: Sequence[bytes]) -> Value:
    """PERSIST key."""
    return int(entries.persist(arguments[1]))
