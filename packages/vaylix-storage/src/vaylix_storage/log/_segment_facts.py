"""The values of the catalogue. They are separate because mypyc cannot compile structs."""

from pathlib import Path

import msgspec

from vaylix_storage.format._segment_parts import FramePosition


class SegmentStat(msgspec.Struct, frozen=True, kw_only=True):
    """Facts about one file of the log, known without reading it.

    Indexes and sizes exclude any part of the file that a crash or a truncation has invalidated.
    Without entries, `last_index` is `first_index` - 1 and the times are 0. Otherwise the times are
    the timestamps of the first and the last entry, in Unix ms.

    `number` rises with each new file. `key_id` names the storage key that encrypts the file, and
    `is_sealed` says that the file accepts no more entries.
    """

    path: Path
    number: int
    first_index: int
    last_index: int
    size_bytes: int
    first_timestamp_ms: int
    last_timestamp_ms: int
    key_id: bytes
    is_sealed: bool


class Mark(msgspec.Struct, frozen=True, gc=False):
    """A position in a segment where a read can start, and the entry before it."""

    position: FramePosition
    last_index: int
    last_timestamp_ms: int
