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
from typing import TYPE_CHECKING, Final

from vaylix_resp._commands import COMMANDS, parse_integer
from vaylix_resp._values import Error

if TYPE_CHECKING:
    from collections.abc import Sequence

DATABASE_COUNT: Final = 16
# By database; that of database 0 is empty.
PREFIXES: Final = (b"", *[b"@db%d/" % number for number in range(1, DATABASE_COUNT)])
ESCAPE: Final = "␛".encode()

_PREFIX: Final = re.compile(rb"@db([1-9]|1[0-5])/")
_ESCAPED_BYTE: Final = re.compile(ESCAPE + rb"([0-9a-f]{2})")
_ESCAPED_ESCAPE: Final = b"".join([b"%b%02x" % (ESCAPE, byte) for byte in ESCAPE])
# Stands for a backslash while `escaped` works.
_BACKSLASH: Final = ESCAPE + b"!"
_EVALS: Final = frozenset((b"EVAL", b"EVALSHA", b"EVAL_RO", b"EVALSHA_RO"))


def stored_key(database: int, key: bytes) -> bytes:
    """Return the key under which Vaylix stores a client's key."""
    if not key.isascii():
        key = escaped(key)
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
    key = _ESCAPED_BYTE.sub(lambda match: bytes((int(match[1], 16),)), key)
    return key if stored_key(database, key) == stored else None


def parse_database(word: bytes) -> int:
    """Return the number of a database; raises Redis's `Error` for anything else."""
    number = parse_integer(word)
    if not -(2**31) <= number < 2**31:
        raise Error("ERR value is out of range, value must between -2147483648 and 2147483647")
    if not 0 <= number < DATABASE_COUNT:
        raise Error("ERR DB index is out of range")
    return number


def with_stored_keys(database: int, arguments: list[bytes]) -> list[bytes]:
    """Return a command with stored keys in place of the client's; the same list if none differs.

    Call it once for each command: a stored key would be mapped again.
    """
    positions = _key_positions(arguments)
    keys = arguments[positions]
    if not keys or (not database and _are_plain(keys)):
        return arguments
    stored = arguments.copy()
    stored[positions] = [stored_key(database, key) for key in keys]
    return stored


def _are_plain(keys: Sequence[bytes]) -> bool:
    joined = b"".join(keys)
    return joined.isascii() and b"@db" not in joined


def _key_positions(arguments: list[bytes]) -> slice:
    name = arguments[0].upper()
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
