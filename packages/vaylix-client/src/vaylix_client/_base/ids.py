"""Request ids: UUIDs of version 7 that ascend within one connection, as RECOVER requires.

Layout (RFC 9562, section 5.7), most significant bit first: 48 bits Unix milliseconds, 4 bits
version, 12 bits random, 2 bits variant, 62 bits counter. Only the counter changes on a connection.
It starts at a random number, so that ids of different connections differ too.
"""

from __future__ import annotations

from itertools import count, repeat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

_VERSION_7 = 7 << 76
_VARIANT = 0b10 << 62
# The top bit stays clear, so that two to the power of 61 ids fit before the counter would wrap.
_COUNTER_MASK = (1 << 61) - 1


def request_ids(unix_milliseconds: int, seed: int) -> Iterator[bytes]:
    """Return the ids of a connection that is made at this time. `seed` has 73 random bits."""
    random_bits = (seed >> 61) << 64 | (seed & _COUNTER_MASK)
    first = unix_milliseconds << 80 | _VERSION_7 | _VARIANT | random_bits
    # No generator: an exception from a signal handler would end that.
    return map(int.to_bytes, count(first), repeat(16))
