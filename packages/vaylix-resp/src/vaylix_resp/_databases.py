"""Maps a client's key, which is any bytes in one of 16 databases, to a UTF-8 key of Vaylix.

The mapping is a stored format, and must never change. It is one-to-one:

1. Each byte that is not valid UTF-8 becomes `␛` (U+241B) and two lower-case hexadecimal digits.
   So do the three bytes of a `␛` in the key itself.
2. A key of database 1 to 15 gets the prefix `@db1/` to `@db15/`.
3. In database 0, the `@` of a key that begins with such a prefix is escaped: `␛40db1/`.

Escapes replace bytes in place, so grants and patterns on the readable parts keep their meaning.
A valid UTF-8 key needs no escape unless it contains `␛` or begins with `@db`.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from vaylix_resp._commands import COMMANDS, DATABASE_COUNT, parse_database
from vaylix_resp._values import Error

# By database; that of database 0 is empty.
PREFIXES: Final = (b"", *[b"@db%d/" % number for number in range(1, DATABASE_COUNT)])
ESCAPE: Final = "␛".encode()

_PREFIX: Final = re.compile(rb"@db([1-9]|1[0-5])/")
_ESCAPED_ESCAPE: Final = b"".join([b"%b%02x" % (ESCAPE, byte) for byte in ESCAPE])
# Stands for a backslash while `escaped` works.
_BACKSLASH: Final = ESCAPE + b"!"
# These bound the time for one command. No list of the protocol is longer than the first.
_KEYS_MAX: Final = 65_535
_ESCAPES_MAX: Final = 512 * 1024
_EVALS: Final = frozenset((b"EVAL", b"EVALSHA", b"EVAL_RO", b"EVALSHA_RO"))


def stored_key(database: int, key: bytes) -> bytes:
    """Return the key under which Vaylix stores a client's key."""
    return _prefixed(database, key if key.isascii() else escaped(key))


def _prefixed(database: int, key: bytes) -> bytes:
    if database:
        return PREFIXES[database] + key
    return ESCAPE + b"40" + key[1:] if _PREFIX.match(key) else key


def escaped(data: bytes) -> bytes:
    """Return bytes as valid UTF-8, by the first rule of the mapping."""
    # The codecs write an invalid byte as \udcXX, without a step in Python for each.
    data = data.replace(ESCAPE, _ESCAPED_ESCAPE).replace(b"\\", _BACKSLASH)
    data = data.decode(errors="surrogateescape").encode(errors="backslashreplace")
    return data.replace(b"\\udc", ESCAPE).replace(_BACKSLASH, b"\\")


def database_of(stored: bytes) -> int:
    """Return the database to which a stored key belongs."""
    prefix = _PREFIX.match(stored)
    return int(prefix[1]) if prefix else 0


def client_key(stored: bytes) -> bytes | None:
    """Return the key that `stored_key` maps to this one, within `database_of` it.

    Returns None if there is none: a client of VTP2 can store a `␛` that is no escape.
    """
    database = database_of(stored)
    key = stored[len(PREFIXES[database]) :]
    if ESCAPE not in key:
        return key
    try:
        text = key.replace(b"\\", b"\\\\").replace(ESCAPE, b"\\x").decode("unicode_escape")
    except UnicodeDecodeError:
        return None
    key = text.encode("latin-1")
    return key if stored_key(database, key) == stored else None


def with_stored_keys(database: int, arguments: list[bytes]) -> list[bytes]:
    """Return a command with stored keys in place of the client's; the same list if none differs.

    Call it once for each command: a stored key would be mapped again. The database of MOVE becomes
    the stored key of its destination. Raises `Error` for more keys than it can map quickly.
    """
    name = arguments[0].upper()
    if name in (b"COPY", b"MOVE") and len(arguments) > 2:
        return _with_destination(database, name, arguments)
    positions = _key_positions(name, arguments)
    keys = arguments[positions]
    joined = b"\0".join(keys)
    escapes = 0 if joined.isascii() else _escape_count(joined)
    if not keys or (not escapes and not database and b"@db" not in joined):
        return arguments
    if len(keys) > _KEYS_MAX:
        raise Error(f"ERR a command may have {_KEYS_MAX} keys at most; send less")
    if escapes and escapes + _work_beside_escapes(joined, len(keys)) > _ESCAPES_MAX:
        raise Error("ERR too many or too long binary keys in a command; send less")
    stored = arguments.copy()
    stored[positions] = [_prefixed(database, escaped(key) if escapes else key) for key in keys]
    return stored


def _escape_count(data: bytes) -> int:
    valid = data.decode(errors="ignore").encode()
    return len(data) - len(valid) + len(ESCAPE) * data.count(ESCAPE)


def _work_beside_escapes(data: bytes, key_count: int) -> int:
    """Return how many escapes take as long as the rest of the work of `escaped`, as measured."""
    return data.count(b"\\") + len(data) // 16 + 16 * key_count


def _with_destination(database: int, name: bytes, arguments: list[bytes]) -> list[bytes]:
    """Map COPY or MOVE. COPY checks its options again when it runs, and reports a bad one then."""
    word, source, destination, *options = arguments
    numbers = [number for option, number in pairwise(options) if option.upper() == b"DB"]
    if name == b"MOVE":
        numbers, destination = [destination], source
    try:
        target = parse_database(numbers[-1]) if numbers else database
    except Error:
        if name == b"MOVE":
            raise
        target = database
    (_, source), (_, destination) = (
        with_stored_keys(database, [b"GET", source]),
        with_stored_keys(target, [b"GET", destination]),
    )
    return [word, source, destination, *options]


def _key_positions(name: bytes, arguments: list[bytes]) -> slice:
    command = COMMANDS.get(name)
    if command is not None:
        end = None if command.last_key < 0 else command.last_key + 1
        return slice(command.first_key, end, command.key_step)
    if name == b"WATCH":
        return slice(1, None)
    # A script with any other number of keys is refused.
    if name in _EVALS and len(arguments) > 3 and arguments[2].isdigit() and len(arguments[2]) < 10:
        return slice(3, 3 + int(arguments[2]))
    return slice(0)
