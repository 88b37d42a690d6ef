"""Databases: the keys under `@db1/` to `@db15/`, and as database 0 all others.

They are ordinary keys. A table only counts them apart, for DBSIZE and INFO of the Redis port.
"""

from __future__ import annotations

from typing import Final

DATABASE_COUNT: Final = 16

_SAMPLES_MAX: Final = 64
_BY_HEAD: Final = {b"@db%d" % number: number for number in range(1, DATABASE_COUNT)}


def database_of(key: bytes) -> int:
    """Return the database of a key."""
    if not key.startswith(b"@db"):
        return 0
    head, slash, _ = key[:6].partition(b"/")
    return _BY_HEAD.get(head, 0) if slash else 0


def sample_ranks(first: int, count: int) -> list[int]:
    """Return evenly spaced ranks among `count` from `first` on; all of them if they are few."""
    samples = min(count, _SAMPLES_MAX)
    return [first + (2 * index + 1) * count // (2 * samples) for index in range(samples)]
