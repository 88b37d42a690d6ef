"""The owner id of a lock: 32 hexadecimal digits that name its host and process. Pure.

The id is the only place for them. Programs read all behind it as the caller's value, and would see
a second key in their watches. As a number, it is `_BASE` plus these digits, the highest first:
12 of base 39 for the host, 22 bits of process id, and 32 random bits.

Clients before 0.15 write random ids, of which about one in 3000 reads as a host.
"""

from __future__ import annotations

import re
from typing import Final

_BASE: Final = 0xC1 << 120
_ALPHABET: Final = " *-0123456789abcdefghijklmnopqrstuvwxyz"
_HOST_LENGTH: Final = 12
_HOST: Final = re.compile(r"[\w-]+ *|[\w-]{4}\*[\w-]{7}")
_PID_LIMIT: Final = 2**22
NONCE_BYTES: Final = 4


def owner_id(hostname: str, pid: int, nonce: bytes) -> str:
    """Return an id. A long name keeps its start and its end, where replicas differ."""
    host = re.sub("[^a-z0-9]", "-", hostname.partition(".")[0].lower())
    if len(host) > _HOST_LENGTH:
        host = f"{host[:4]}*{host[-7:]}"
    number = 0
    for character in host.ljust(_HOST_LENGTH):
        number = number * len(_ALPHABET) + _ALPHABET.index(character)
    # Only Windows can have larger process ids.
    number = number * _PID_LIMIT + (pid if pid < _PID_LIMIT else 0)
    return f"{_BASE + (number << 8 * NONCE_BYTES) + int.from_bytes(nonce):032x}"


def host_and_pid(owner: bytes) -> tuple[str | None, int | None]:
    """Return what an id names, and None for what it does not."""
    number, pid = divmod((int(owner, 16) - _BASE) >> 8 * NONCE_BYTES, _PID_LIMIT)
    host = ""
    for _ in range(_HOST_LENGTH):
        number, digit = divmod(number, len(_ALPHABET))
        host = _ALPHABET[digit] + host
    return (host.rstrip(), pid or None) if number == 0 and _HOST.fullmatch(host) else (None, None)
