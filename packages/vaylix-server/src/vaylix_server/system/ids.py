"""UUID version 7 (RFC 9562 section 5.7): a timestamp, then random bits."""

from __future__ import annotations


def uuid7(unix_ms: int, entropy: bytes) -> bytes:
    """Return 16 bytes made of 48 bits of time and 74 of the 80 random bits in `entropy`."""
    assert len(entropy) == 10
    value = (unix_ms & (2**48 - 1)) << 80 | int.from_bytes(entropy, "big")
    value = value & ~(0xF << 76) | 0x7 << 76
    value = value & ~(0x3 << 62) | 0x2 << 62
    return value.to_bytes(16, "big")
