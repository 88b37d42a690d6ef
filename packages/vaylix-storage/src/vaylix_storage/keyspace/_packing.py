"""Small entries as one string of bytes: version and revision (8 bytes each), then the value.

Why: a million keys are far more than fits the caches of a processor, and each cache miss costs a
tenth of a microsecond. An entry whose value and version are objects of their own is three objects
to read, and to free when it is replaced; a string is one. It takes about 50 bytes less, too.

Entries that expire are rare, and copying a large value costs more than a cache miss; both stay
as they are. Which form an entry has depends on the entry alone, so equal entries are held alike.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final

from vaylix_storage.keyspace._entry import Entry, Held, Shard, make_entry

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "HEADER",
    "HEADER_BYTES",
    "PACKED_VALUE_BYTES_MAX",
    "VERSION",
    "expiry_of",
    "live_value",
    "pack",
    "pack_plain",
    "revision_of",
    "unpack",
    "unpack_all",
    "value_bytes_of",
    "version_of",
]

# With its header and the 33 bytes of a bytes object still one that CPython calls small, 512 bytes.
PACKED_VALUE_BYTES_MAX: Final = 448

HEADER: Final = Struct("<QQ")
HEADER_BYTES: Final = HEADER.size
# The beginning of the header: a write needs no more of the entry that it replaces.
VERSION: Final = Struct("<Q")
# Looked up once; and compiled code needs the result types.
_encode_header: Final[Callable[[int, int], bytes]] = HEADER.pack
_decode_header: Final[Callable[[bytes], tuple[int, int]]] = HEADER.unpack_from
_decode_version: Final[Callable[[bytes], tuple[int]]] = VERSION.unpack_from


def pack(entry: Entry) -> Held:
    """Return the form in which an entry is held."""
    return entry if entry.expires_at_ms else pack_plain(entry.value, entry.version, entry.revision)


def pack_plain(value: bytes, version: int, revision: int) -> Held:
    """Return the form in which an entry is held that never expires."""
    if len(value) > PACKED_VALUE_BYTES_MAX:
        return make_entry(value, version, 0, revision)
    return _encode_header(version, revision) + value


def unpack(held: Held) -> Entry:
    """Return the entry that is held."""
    if isinstance(held, bytes):
        version, revision = _decode_header(held)
        return make_entry(held[HEADER_BYTES:], version, 0, revision)
    return held


def unpack_all(shard: Shard) -> dict[bytes, Entry]:
    """Return the entries that a shard holds."""
    return {key: unpack(held) for key, held in shard.items()}


def live_value(held: Held, now_ms: int) -> bytes | None:
    """Return the value of the entry that is held, None if it is dead by now."""
    if isinstance(held, bytes):
        return held[HEADER_BYTES:]
    return None if 0 < held.expires_at_ms <= now_ms else held.value


def value_bytes_of(held: Held) -> int:
    """Return the length of the value of the entry that is held."""
    return len(held) - HEADER_BYTES if isinstance(held, bytes) else len(held.value)


def version_of(held: Held) -> int:
    """Return the version of the entry that is held."""
    return _decode_version(held)[0] if isinstance(held, bytes) else held.version


def revision_of(held: Held) -> int:
    """Return the revision of the entry that is held."""
    return _decode_header(held)[1] if isinstance(held, bytes) else held.revision


def expiry_of(held: Held) -> int:
    """Return when the entry that is held expires, 0 for never."""
    return 0 if isinstance(held, bytes) else held.expires_at_ms
