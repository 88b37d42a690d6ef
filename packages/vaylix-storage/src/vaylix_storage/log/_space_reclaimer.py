"""Reclaiming space on a full disk: old segments are removed before a write fails.

Segments that lie wholly within the current snapshot serve a restore to an earlier moment, not the
recovery. When the disk is full they are removed, the oldest first and no more than necessary. One
that the archive lacks is archived before. A cluster member releases them first, as it reads them
for followers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from vaylix_storage._vfs import NO_SPACE
from vaylix_storage.errors import StorageError
from vaylix_storage.log._segment_files import LogUnchangedError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from vaylix_storage.log._catalog import SegmentInfo
    from vaylix_storage.log._segment_files import SegmentFiles


_T = TypeVar("_T")


class SpaceReclaimer:
    """Removes history from a log. `archive` is called with each segment before its removal.

    `snapshot_index` is the last entry of the current snapshot, 0 without one. `freed_bytes` is how
    much has been removed so far.
    """

    __slots__ = ("_archive", "_files", "freed_bytes", "snapshot_index")

    def __init__(self, files: SegmentFiles, archive: Callable[[Path], None]) -> None:
        self._files = files
        self._archive = archive
        self.snapshot_index = 0
        self.freed_bytes = 0

    def remove_oldest(self, sealed: list[SegmentInfo]) -> bool:
        """Remove the first of some sealed segments, durably; False when it has to stay."""
        if not sealed or sealed[0].last_index > self.snapshot_index:
            return False
        try:
            self._archive(sealed[0].path)
        except StorageError:
            # What the archive lacks stays. The next retention meets the same error and reports it.
            return False
        oldest = sealed[0]
        try:
            self._files.remove(sealed, 1)
        except LogUnchangedError:
            return False
        self.freed_bytes += oldest.end.offset
        return True

    def retry(self, sealed: list[SegmentInfo], work: Callable[[], _T]) -> _T:
        """Do `work`; while the disk is too full for it, remove a segment and do it again.

        Only LogUnchangedError and StorageError say that it can be done again.
        """
        while True:
            try:
                return work()
            except (LogUnchangedError, StorageError) as error:
                if not _is_disk_full(error) or not self.remove_oldest(sealed):
                    raise


def _is_disk_full(error: BaseException) -> bool:
    """Return whether something failed because the disk is full."""
    cause = error.__cause__ if isinstance(error, StorageError) else error
    return isinstance(cause, OSError) and cause.errno in NO_SPACE
