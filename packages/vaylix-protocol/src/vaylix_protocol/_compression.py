"""Zstd: one frame out, any well-formed stream in, with bounds.

The library alone is not strict enough. It allocates the declared content size, accepts a truncated
stream, and skips its window check when the whole output fits. So there are two ways in:

- A single frame that declares a content size within the limit, which is what every known peer
  sends, is decompressed in one call. The declared size bounds the allocation.
- Anything else, and what the fast path refuses, is first scanned block header by block header. The
  scan finds where the well-formed part ends, without decompressing anything. Then the library
  decompresses that part through a stream reader that is asked for at most limit + 1 bytes.

Sizes of blocks and frames are read from RFC 8878, sections 3.1.1 and 3.1.2.
"""

from __future__ import annotations

from typing import Final

import zstandard

from vaylix_protocol._reply_cache import ReplyCache
from vaylix_protocol.errors import ErrorCode, RemoteProtocolError

WINDOW_BYTES_MAX: Final = 2**27
# Frames and blocks in one payload. Even a body of 8 MiB that was flushed every 128 bytes has no
# more; without a bound, 8 MiB of empty blocks would keep a server busy for a second.
HEADERS_MAX: Final = 65_536

# Bits of the frame header descriptor (RFC 8878 section 3.1.1.1.1).
_DICTIONARY_BITS: Final = 0x03
_CHECKSUM_BIT: Final = 0x04
_RESERVED_BIT: Final = 0x08
_SINGLE_SEGMENT_BIT: Final = 0x20

_MAGIC: Final = b"\x28\xb5\x2f\xfd"
# The first byte of a skippable frame is 0x50 to 0x5f, these are the other three.
_SKIPPABLE_MAGIC_TAIL: Final = b"\x2a\x4d\x18"
# A negative level leaves out the Huffman table, which takes half the time of a small body.
_SMALL_LEVEL: Final = -1
_LARGE_LEVEL: Final = 1
_LARGE_BYTES: Final = 16 * 1024
# A body must shrink by an eighth. Shorter ones than this say too little about the next.
_GAIN_DIVISOR: Final = 8
_SAMPLE_BYTES_MIN: Final = 1024
PAUSE_BODIES_MAX: Final = 64
_CHUNK_BYTES: Final = 128 * 1024
_RLE_BLOCK: Final = 1


# Contexts that are not in use. All connections share them, so that they stay in the cache. One is
# taken out for each call, since the library lets other threads run meanwhile.
_IDLE_FOR_SMALL: Final[list[zstandard.ZstdCompressor]] = []
_IDLE_FOR_LARGE: Final[list[zstandard.ZstdCompressor]] = []
_IDLE_DECOMPRESSORS: Final[list[zstandard.ZstdDecompressor]] = []


class Compressor:
    """Compresses the bodies of one connection, and pauses after those that do not shrink.

    The pause is one body, and doubles with each further failure, up to `PAUSE_BODIES_MAX`.
    """

    __slots__ = ("_next_pause", "_of_replies", "_pause_left")

    def __init__(self, *, of_replies: bool = False) -> None:
        self._of_replies = of_replies
        self._pause_left = 0
        self._next_pause = 1

    def compress(self, body: bytes) -> bytes | None:
        """Return `body` as one zstd frame with its content size; None if it is to stay as it is."""
        size = len(body)
        if size < _SAMPLE_BYTES_MIN:
            return _compress(body)
        if self._pause_left:
            self._pause_left -= 1
            return None
        payload = _REPLIES.compress(body) if self._of_replies else _compress(body)
        if len(payload) <= size - size // _GAIN_DIVISOR:
            self._next_pause = 1
            return payload
        self._pause_left = self._next_pause
        self._next_pause = min(2 * self._next_pause, PAUSE_BODIES_MAX)
        return None


def _compress(body: bytes) -> bytes:
    is_large = len(body) >= _LARGE_BYTES
    idle = _IDLE_FOR_LARGE if is_large else _IDLE_FOR_SMALL
    try:
        context = idle.pop()
    except IndexError:
        context = zstandard.ZstdCompressor(level=_LARGE_LEVEL if is_large else _SMALL_LEVEL)
    payload = context.compress(body)
    idle.append(context)
    return payload


_REPLIES: Final = ReplyCache(_compress)


def decompress(payload: bytes, bytes_max: int) -> bytes:
    """Return the content of `payload`, at most `bytes_max` bytes.

    Raise RemoteProtocolError: TRN-011 for a broken stream, TRN-017 for more content than that.
    """
    try:
        context = _IDLE_DECOMPRESSORS.pop()
    except IndexError:
        context = zstandard.ZstdDecompressor(max_window_size=WINDOW_BYTES_MAX)
    try:
        if _fits_in_one_call(payload, bytes_max):
            try:
                # One frame, no extra data. A keyword would double the time of a small one.
                return context.decompress(payload, 0, False, False)  # noqa: FBT003
            except zstandard.ZstdError:
                # Several frames, or a broken one; the slow path finds out.
                pass
        return _decompress_strictly(context, payload, bytes_max)
    finally:
        _IDLE_DECOMPRESSORS.append(context)


def _fits_in_one_call(payload: bytes, bytes_max: int) -> bool:
    if len(payload) < 10 or payload[:4] != _MAGIC:
        return False
    descriptor = payload[4]
    if descriptor == _SINGLE_SEGMENT_BIT:
        # Every frame of at most 255 bytes looks like this, and a client may compress them all.
        return 0 < payload[5] <= bytes_max
    if descriptor & (_DICTIONARY_BITS | _RESERVED_BIT):
        return False
    position = 5
    if not descriptor & _SINGLE_SEGMENT_BIT:
        if descriptor >> 6 == 0 or _window_bytes(payload[5]) > WINDOW_BYTES_MAX:
            return False
        position = 6
    # An empty frame is not worth a call whose result does not tell it from a broken one.
    return 0 < _content_bytes(payload, position, descriptor >> 6) <= bytes_max


def _window_bytes(descriptor: int) -> int:
    base = 1 << (10 + (descriptor >> 3))
    return base + (base >> 3) * (descriptor & 7)


def _content_bytes(payload: bytes, position: int, size_flag: int) -> int:
    if size_flag == 1:
        # Two bytes count from 256, since one byte would do for less.
        return int.from_bytes(payload[position : position + 2], "little") + 256
    return int.from_bytes(payload[position : position + (1 << size_flag)], "little")


def _decompress_strictly(
    context: zstandard.ZstdDecompressor, payload: bytes, bytes_max: int
) -> bytes:
    well_formed_bytes = _HeaderScanner(payload).well_formed_bytes()
    reader = context.stream_reader(payload[:well_formed_bytes], read_across_frames=True)
    chunks: list[bytes] = []
    left_bytes = bytes_max + 1
    try:
        while left_bytes and (chunk := reader.read(min(left_bytes, _CHUNK_BYTES))):
            chunks.append(chunk)
            left_bytes -= len(chunk)
    except zstandard.ZstdError:
        raise RemoteProtocolError.of(ErrorCode.COMPRESSION_FAILED) from None
    if left_bytes == 0:
        raise RemoteProtocolError.of(
            ErrorCode.DECOMPRESSED_FRAME_TOO_LARGE, length=bytes_max + 1, maximum=bytes_max
        )
    if well_formed_bytes != len(payload) or not payload:
        raise RemoteProtocolError.of(ErrorCode.COMPRESSION_FAILED)
    return b"".join(chunks)


class _HeaderScanner:
    """Scans the frames and blocks of a payload by their headers, without decompressing them."""

    __slots__ = ("_headers_left", "_payload")

    def __init__(self, payload: bytes) -> None:
        self._payload = payload
        self._headers_left = HEADERS_MAX

    def well_formed_bytes(self) -> int:
        """Return how many bytes at the front of the payload are worth decompressing.

        That is all of them if the payload is nothing but whole frames, and less if not. A frame
        that is cut short counts up to the cut, less one byte, because its content can still break
        the limit. The scan also ends after HEADERS_MAX frames and blocks.
        """
        payload = self._payload
        position = 0
        while position < len(payload) and self._headers_left > 0:
            self._headers_left -= 1
            if _is_skippable(payload, position):
                stop = position + 8 + int.from_bytes(payload[position + 4 : position + 8], "little")
            else:
                first_block = _first_block(payload, position)
                if first_block is None:
                    return position
                stop = self._frame_stop(first_block, payload[position + 4])
            if stop > len(payload):
                return len(payload) - 1
            position = stop
        return position

    def _frame_stop(self, position: int, descriptor: int) -> int:
        """Return the end of the frame whose blocks start at `position`; it may be too far.

        If there are too many blocks, return the end of the last one that was scanned.
        """
        payload = self._payload
        is_last = False
        while not is_last:
            if position + 3 > len(payload):
                return position + 3
            if self._headers_left == 0:
                return position
            self._headers_left -= 1
            header = int.from_bytes(payload[position : position + 3], "little")
            is_last = bool(header & 1)
            kind = (header >> 1) & 3
            position += 3 + (1 if kind == _RLE_BLOCK else header >> 3)
        return position + (4 if descriptor & _CHECKSUM_BIT else 0)


def _is_skippable(payload: bytes, position: int) -> bool:
    return (
        payload[position + 1 : position + 4] == _SKIPPABLE_MAGIC_TAIL
        and payload[position] & 0xF0 == 0x50
    )


def _first_block(payload: bytes, position: int) -> int | None:
    """Return where the blocks of a frame start; None if it is no frame that we may decompress."""
    if payload[position : position + 4] != _MAGIC or position + 5 > len(payload):
        return None
    descriptor = payload[position + 4]
    if descriptor & (_DICTIONARY_BITS | _RESERVED_BIT):
        return None
    size_flag = descriptor >> 6
    single_segment = bool(descriptor & _SINGLE_SEGMENT_BIT)
    field = position + 5 + (not single_segment)
    size_bytes = (1 << size_flag) if size_flag or single_segment else 0
    if field + size_bytes > len(payload):
        return None
    if single_segment:
        window_bytes = _content_bytes(payload, field, size_flag)
    else:
        window_bytes = _window_bytes(payload[position + 5])
    return field + size_bytes if window_bytes <= WINDOW_BYTES_MAX else None
