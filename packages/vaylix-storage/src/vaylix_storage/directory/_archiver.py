"""The writer of an archive: it keeps one history in the directory of its timeline.

A data directory goes back when a copy or a volume snapshot replaces it. Nothing in the directory
shows that, so each start compares the archive with the log. If the archive holds anything that does
not lead to this log, the directory of the timeline is *set aside* by one rename, and a new one
begins. No file is changed or removed, and a recovery reads both (`offline.pitr._branches`).

The archive also gets the current keyring, since a copy lacks the keys that were made after it.
"""

from __future__ import annotations

from contextlib import suppress
from threading import Lock
from typing import TYPE_CHECKING, NamedTuple

from vaylix_storage._names import KEYRING_NAME, SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage._vfs import files_are_equal, replace_file_durably
from vaylix_storage.directory._archive import (
    archive_segment,
    archive_snapshot,
    files_in,
    is_predecessor,
    overlap,
    period_directories,
    read_segment_header,
    read_snapshot_header,
    sealed_segments,
    set_aside_name,
)
from vaylix_storage.errors import CorruptionError, StorageError, file_errors
from vaylix_storage.keys._keyring import read_keyring
from vaylix_storage.snapshot._manifest import parse_snapshot_name, snapshot_name

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.format._segment_parts import SegmentHeader
    from vaylix_storage.format._snapshot_format import SnapshotMeta


class _Start(NamedTuple):
    """A data directory as it was at its start."""

    now_ms: int
    segments: Sequence[Path]
    oldest: SegmentHeader
    snapshots: Sequence[SnapshotMeta]


class Archiver:
    """Copies what is about to be removed into the archive of a data directory, if there is one.

    Any thread may use it: one may archive for retention while another frees space on a full disk.
    `set_aside` is where this process has moved the files of another history.
    """

    __slots__ = ("_directory", "_keyring", "_lock", "_start", "_timeline", "_vfs", "set_aside")

    def __init__(self, directory: Path | None, *, vfs: Vfs, timeline: bytes) -> None:
        self._directory = directory
        self._vfs = vfs
        self._timeline = timeline
        self._lock = Lock()
        self._keyring: Path | None = None
        # Until the archive has been compared with it.
        self._start: _Start | None = None
        self.set_aside: Path | None = None

    def begin(
        self, path: Path, segments: Sequence[Path], snapshots: Sequence[SnapshotMeta], now_ms: int
    ) -> None:
        """Compare the archive with the files of the data directory `path`, each oldest first.

        An archive that fails does not stop a start: `prepare` tries again, and raises the error.
        """
        if self._directory is None:
            return
        self._keyring = path / KEYRING_NAME
        oldest = read_segment_header(segments[0], self._vfs)
        self._start = _Start(now_ms, segments, oldest, snapshots)
        with suppress(StorageError):
            self.prepare()

    def prepare(self) -> None:
        """Make sure that the archive holds this history and its keys. Raises StorageError."""
        if self._directory is not None:
            with self._lock:
                self._prepare(self._directory, creates=False)

    def keep_segment(self, path: Path) -> None:
        """Archive a segment, as `archive_segment`."""
        self._keep(path, self._archive_with_base)

    def keep_snapshot(self, path: Path) -> None:
        """Archive a snapshot, as `archive_snapshot`."""
        self._keep(path, archive_snapshot)

    def _archive_with_base(self, path: Path, archive: Path, *, vfs: Vfs, timeline: bytes) -> Path:
        """Archive a segment, and before it the snapshot that tells which history it continues.

        That is needed if it names no predecessor, and is the first one after the log went back.
        """
        header = read_segment_header(path, vfs)
        base = path.parents[1] / SNAPSHOTS_NAME / snapshot_name(header.first_index - 1)
        if (
            header.predecessor is None
            and self._earlier_periods(archive)
            and not sealed_segments(archive / timeline.hex() / WAL_NAME, vfs)
            and base in files_in(base.parent, vfs)
        ):
            # A damaged snapshot must not keep the log from being shortened.
            with suppress(CorruptionError):
                archive_snapshot(base, archive, vfs=vfs, timeline=timeline)
        return archive_segment(path, archive, vfs=vfs, timeline=timeline)

    def _earlier_periods(self, archive: Path) -> dict[Path, int]:
        """Return the directories that were set aside, and when."""
        return {
            path: until_ms
            for path, timeline, until_ms in period_directories(archive, self._vfs)
            if timeline == self._timeline and until_ms is not None
        }

    def _keep(self, path: Path, archive: Callable[..., Path]) -> None:
        if self._directory is None:
            return
        with self._lock:
            # A file that is gone must not block the archiving of the others.
            if _exists(path, self._vfs):
                self._prepare(self._directory, creates=True)
                archive(path, self._directory, vfs=self._vfs, timeline=self._timeline)

    def _prepare(self, archive: Path, *, creates: bool) -> None:
        vfs, current = self._vfs, archive / self._timeline.hex()
        with file_errors("cannot be archived to", current):
            if not vfs.exists(current):
                if not creates:
                    # The volume of the archive may yet be mounted.
                    return
            elif self._start is not None:
                self._separate(current, self._start)
            self._start = None
            if self._keyring is not None and (creates or vfs.exists(current)):
                _copy_keyring(self._keyring, current, vfs)

    def _separate(self, current: Path, start: _Start) -> None:
        vfs, earlier = self._vfs, self._earlier_periods(current.parent)
        if _segments_lead_to(start, current, earlier, vfs) and _snapshots_lead_to(
            start, current, vfs
        ):
            return
        # The names keep their order if the clock went back, too.
        until_ms = max([start.now_ms, *(until_ms + 1 for until_ms in earlier.values())])
        target = current.with_name(set_aside_name(self._timeline, until_ms))
        vfs.rename(current, target)
        self.set_aside = target
        vfs.sync_directory(current.parent)


def _exists(path: Path, vfs: Vfs) -> bool:
    with file_errors("cannot be read", path):
        return vfs.exists(path)


def _segments_lead_to(start: _Start, current: Path, earlier: dict[Path, int], vfs: Vfs) -> bool:
    """Return whether the log continues the archived segments; a gap alone does not disprove it."""
    archived = sealed_segments(current / WAL_NAME, vfs)
    if not archived:
        return True
    if overlap([(first, last) for first, last, _ in archived]):
        return False
    _, last_index, newest = archived[-1]
    first_index, predecessor = start.oldest.first_index, start.oldest.predecessor
    if last_index >= first_index:
        return any(
            own.name == newest.name and files_are_equal(vfs, own, newest) for own in start.segments
        )
    if predecessor is not None and last_index == first_index - 1:
        return is_predecessor(newest, predecessor, vfs)
    # The log may have returned to a history that was set aside. An empty log names no predecessor,
    # but it cannot be older than its snapshot.
    created_ms = start.snapshots[-1].created_at_ms if start.snapshots else 0
    return not any(
        last == first_index - 1 and (predecessor is None or is_predecessor(path, predecessor, vfs))
        for directory, until_ms in earlier.items()
        if predecessor is not None or created_ms < until_ms
        for _, last, path in sealed_segments(directory / WAL_NAME, vfs)
    )


def _snapshots_lead_to(start: _Start, current: Path, vfs: Vfs) -> bool:
    """Return whether each archived snapshot is one of the manifest, or older than those."""
    paths = {
        index: path
        for path in files_in(current / SNAPSHOTS_NAME, vfs)
        if (index := parse_snapshot_name(path.name)) is not None
    }
    if not paths or not start.snapshots:
        return not paths
    oldest = start.snapshots[0]
    for index in {max(paths), *(index for index in paths if index >= oldest.index)}:
        # A damaged header proves nothing.
        with suppress(CorruptionError):
            meta = read_snapshot_header(paths[index], vfs).meta
            is_older = index < oldest.index and meta.timestamp_ms <= oldest.timestamp_ms
            if not is_older and meta not in start.snapshots:
                return False
    return True


def _copy_keyring(source: Path, directory: Path, vfs: Vfs) -> None:
    """Replace the archive's keyring: an earlier one would open with an earlier wrapping key."""
    target = directory / KEYRING_NAME
    if not (vfs.exists(target) and files_are_equal(vfs, source, target)):
        vfs.make_directory(directory)
        replace_file_durably(vfs, target, read_keyring(source, vfs))
