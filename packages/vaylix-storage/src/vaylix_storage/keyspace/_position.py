"""The position of a key in the order of a SCAN: 52 bits that depend on the key alone.

CRC-32 of the key, then 20 bits of BLAKE2b, which only matter where CRCs are equal.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final
from zlib import crc32

LOWER_BITS: Final = 20
POSITION_BITS: Final = 32 + LOWER_BITS


def position_of(key: bytes) -> int:
    """Return the position of a key in the order of a SCAN: a 52-bit hash of the key."""
    lower = int.from_bytes(blake2b(key, digest_size=4).digest(), "big") >> (32 - LOWER_BITS)
    return crc32(key) << LOWER_BITS | lower
