"""Builds the sparse index of a sealed segment that recovery has not read.

The length and the tag of a frame are not encrypted, so the position of each frame is found without
decrypting any. One frame for each mark is then decrypted, which authenticates its position.
Damage only leaves marks out: the read that reaches it reports it.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_storage.format._segment_format import (
    FRAME_ALIGNMENT,
    FRAME_HEADER_BYTES,
    TAG_BYTES,
    parse_body,
)
from vaylix_storage.format._segment_parts import FormatError, FramePosition
from vaylix_storage.log._segment import FrameReader
from vaylix_storage.log._segment_facts import Mark

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_storage._vfs import File
    from vaylix_storage.log._catalog import SegmentInfo


_SPACING_BYTES: Final = 1024 * 1024
_SEALED_BYTES: Final = struct.Struct("<I")


def build_index(info: SegmentInfo, file: File) -> None:
    """Give a segment its marks. Raises OSError."""
    marks = []
    for position in _spaced_positions(info, file):
        reader = FrameReader(file, info.cipher, position, info.end.offset)
        with suppress(FormatError):
            while (frame := reader.next_frame()) is not None:
                if batches := parse_body(frame.body).batches:
                    marks.append(Mark(frame.end, batches[-1].last_index, batches[-1].timestamp_ms))
                    break
    info.set_marks(marks)


def _spaced_positions(info: SegmentInfo, file: File) -> Iterator[FramePosition]:
    offset, number = info.start.offset, info.start.number
    unpack, overhead = _SEALED_BYTES.unpack_from, FRAME_HEADER_BYTES + FRAME_ALIGNMENT
    while offset + _SPACING_BYTES < info.end.offset:
        data = file.read_at(offset, _SPACING_BYTES)
        if len(data) < _SPACING_BYTES:
            return
        start = sealed_bytes = 0
        while start < _SPACING_BYTES:
            (sealed_bytes,) = unpack(data, start)
            start += overhead + sealed_bytes - sealed_bytes % FRAME_ALIGNMENT
            number += 1
        offset += start
        tag_end = offset - FRAME_ALIGNMENT + sealed_bytes % FRAME_ALIGNMENT
        yield FramePosition(offset, number, file.read_at(tag_end - TAG_BYTES, TAG_BYTES))
