"""How the name of a key appears in an audit record."""

from __future__ import annotations

from typing import Final

# Bounds the memory of the queue. Even with JSON escapes a record fits a syslog message of 8 kB.
RECORDED_KEY_BYTES_MAX: Final = 1024
# JSON escapes the other control characters. Terminals and `str.splitlines` act on these, too.
_ESCAPES: Final = {code: f"\\u{code:04x}" for code in (*range(0x7F, 0xA0), 0x2028, 0x2029)}


def recorded_key(key: bytes) -> str:
    """Return the detail `key` of a record. A longer key than `RECORDED_KEY_BYTES_MAX` is cut."""
    return key[:RECORDED_KEY_BYTES_MAX].decode(errors="backslashreplace").translate(_ESCAPES)
