"""Keeps the compressed form of recent replies, so that a value that many read is compressed once.

Replies of equal content differ in their request id. So a frame is put together of a raw block with
the id, and the blocks that the rest was compressed to. Those refer to nothing in front of them
(RFC 8878, section 3.1.1), and the result is one ordinary zstd frame.
"""

from __future__ import annotations

from collections import OrderedDict
from struct import Struct
from typing import TYPE_CHECKING, Final

import zstandard

from vaylix_protocol._constants import REQUEST_ID_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable


CACHE_BYTES_MAX: Final = 16 * 1024 * 1024
# One reply must not displace most others.
_ENTRY_BYTES_MAX: Final = CACHE_BYTES_MAX // 8
_ENTRY_OVERHEAD_BYTES: Final = 320
# Magic; a single segment with a content size of four bytes; then the header of the raw block.
_FRAME_START: Final = Struct("<5sI3s")
_MAGIC_AND_DESCRIPTOR: Final = b"\x28\xb5\x2f\xfd\xa0"
_RAW_ID_BLOCK: Final = (REQUEST_ID_BYTES << 3).to_bytes(3, "little")
# To hash a whole reply would cost a fifth of its compression, so a sample finds the entry.
_SAMPLE_BYTES: Final = 48


class ReplyCache:
    """Shared by the connections of a process; the oldest entry leaves first."""

    def __init__(self, compress: Callable[[bytes], bytes]) -> None:
        self._compress = compress
        # Content and its compressed blocks, by a sample of the content.
        self._entries: OrderedDict[bytes, tuple[bytes, bytes]] = OrderedDict()
        self._size_bytes = 0

    def compress(self, body: bytes) -> bytes:
        """Return the body of a reply, which is longer than its id, as one zstd frame."""
        size = len(body)
        sample = body[REQUEST_ID_BYTES : REQUEST_ID_BYTES + _SAMPLE_BYTES] + body[-_SAMPLE_BYTES:]
        entry = self._entries.get(sample)
        if entry is None or len(entry[0]) != size - REQUEST_ID_BYTES or not body.endswith(entry[0]):
            content = body[REQUEST_ID_BYTES:]
            frame = self._compress(content)
            entry = content, frame[zstandard.frame_header_size(frame) :]
            self._keep(sample, entry)
        start = _FRAME_START.pack(_MAGIC_AND_DESCRIPTOR, size, _RAW_ID_BLOCK)
        return b"".join([start, body[:REQUEST_ID_BYTES], entry[1]])

    def _keep(self, sample: bytes, entry: tuple[bytes, bytes]) -> None:
        if _bytes_of(entry) > _ENTRY_BYTES_MAX:
            return
        if (replaced := self._entries.pop(sample, None)) is not None:
            self._size_bytes -= _bytes_of(replaced)
        self._entries[sample] = entry
        self._size_bytes += _bytes_of(entry)
        while self._size_bytes > CACHE_BYTES_MAX and self._entries:
            self._size_bytes -= _bytes_of(self._entries.popitem(last=False)[1])


def _bytes_of(entry: tuple[bytes, bytes]) -> int:
    return _ENTRY_OVERHEAD_BYTES + len(entry[0]) + len(entry[1])
