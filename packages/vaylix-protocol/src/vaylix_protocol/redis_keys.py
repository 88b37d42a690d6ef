"""Maps a key of Redis, which is any bytes in one of 16 databases, to a UTF-8 key of Vaylix.

The mapping is a stored format, and must never change. The Redis port and the import of the client
share it. It is one-to-one:

1. Each byte that is not valid UTF-8 becomes `␛` (U+241B) and two lower-case hexadecimal digits.
   So do the three bytes of a `␛` in the key itself.
2. A key of database 1 to 15 gets the prefix `@db1/` to `@db15/`.
3. In database 0, the `@` of a key that begins with such a prefix is escaped: `␛40db1/`.

Escapes replace bytes in place, so grants and patterns on the readable parts keep their meaning.
A valid UTF-8 key needs no escape unless it contains `␛` or begins with `@db`.
"""

from __future__ import annotations

import re
from typing import Final

__all__ = [
    "DATABASE_COUNT",
    "ESCAPE",
    "PREFIXES",
    "client_key",
    "database_of",
    "escaped",
    "prefixed",
    "stored_key",
]

DATABASE_COUNT: Final = 16
# The key prefix of each Redis database, indexed by its number. That of database 0 is empty.
PREFIXES: Final = (b"", *[b"@db%d/" % number for number in range(1, DATABASE_COUNT)])
ESCAPE: Final = "␛".encode()

_PREFIX: Final = re.compile(rb"@db([1-9]|1[0-5])/")
_ESCAPED_ESCAPE: Final = b"".join([b"%b%02x" % (ESCAPE, byte) for byte in ESCAPE])
# Stands for a backslash while `escaped` works.
_BACKSLASH: Final = ESCAPE + b"!"


def stored_key(database: int, key: bytes) -> bytes:
    """Return the key under which Vaylix stores `key` of the Redis database `database`."""
    return prefixed(database, key if key.isascii() else escaped(key))


def prefixed(database: int, key: bytes) -> bytes:
    """Return the stored key for a result of `escaped`, by rules 2 and 3 of the mapping."""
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
    """Return the number of the Redis database to which the Vaylix key `stored` belongs."""
    prefix = _PREFIX.match(stored)
    return int(prefix[1]) if prefix else 0


def client_key(stored: bytes) -> bytes | None:
    """Return the Redis key of a stored key: with `database_of`, the inverse of `stored_key`.

    Returns None if no Redis key maps to it. That happens if a client of Vaylix's own protocol has
    stored a key with a `␛` that is not a valid escape.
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
