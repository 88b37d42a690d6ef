"""Interim snapshots, which only shorten the next start. They must not shorten the history.

Retention counts snapshots and segments, and a snapshot ends a segment. So the next snapshot
replaces an interim one without archiving it, and the short segments count by their size. An interim
snapshot ends no tiny segment, since retention would then keep too many files. A start ends a
segment of any size, so only a bounded number of tiny ones count by their size.

`interim.json` lists the current one and those that have ended a kept segment. Without that list,
all snapshots and segments count as usual.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

import msgspec

from vaylix_storage._names import INTERIM_NAME
from vaylix_storage._vfs import read_file, replace_file_durably
from vaylix_storage.errors import REPAIR_REMEDY, file_errors

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.log._segment_facts import SegmentStat


# Twice as many as a server collects between two regular snapshots.
TINY_SEGMENTS_MAX = 2048


class InterimList:
    """The indexes of the interim snapshots of one directory."""

    def __init__(self, directory: Path, vfs: Vfs) -> None:
        self._path, self._vfs = directory / INTERIM_NAME, vfs
        try:
            self.indexes = msgspec.json.decode(read_file(vfs, self._path), type=set[int])
        except (OSError, msgspec.MsgspecError):
            self.indexes = set()

    def store(self, indexes: set[int]) -> None:
        """Replace the list durably. Raises FileSystemError."""
        with file_errors("cannot be written", self._path, remedy=REPAIR_REMEDY):
            replace_file_durably(self._vfs, self._path, msgspec.json.encode(sorted(indexes)))
        self.indexes = indexes

    def uncounted(
        self, sealed: Sequence[SegmentStat], segment_bytes: int, tiny_bytes: int
    ) -> Iterator[int]:
        """Yield the first index of each segment that only an interim snapshot has split off."""
        indexes, room, tiny_count = sorted(self.indexes), 0, 0
        for part in reversed(sealed):
            if bisect_left(indexes, part.first_index) == bisect_left(indexes, part.last_index + 1):
                # A full segment must not take away the room that a later short one has left.
                room = max(room + part.size_bytes, segment_bytes)
            elif part.size_bytes > room:
                room = max(room, 0) + segment_bytes
            else:
                tiny_count += part.size_bytes < tiny_bytes
                if tiny_count <= TINY_SEGMENTS_MAX:
                    yield part.first_index
            room -= part.size_bytes
