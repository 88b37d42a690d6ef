"""The archive: copies of sealed segments and snapshots, made before the originals are removed.

    <archive>/<timeline>/wal/<first>-<last>.wal
    <archive>/<timeline>/snapshots/<index>.snapshot
    <archive>/<timeline>/keyring.bin
    <archive>/<timeline>.until-<ms>/       the same, set aside when the log went back

The files are the same bytes as in the data directory, sealed by the same keys. A timeline, 32
hexadecimal digits, has directories of its own, each with the files of one history. A copy is made
under a temporary name, synced, compared with its original and renamed, and its directory is synced.
Only then may the original be removed. Files with other names are not part of the archive.

The *storage keys* are the keys that encrypt the log and the snapshots.
"""

from __future__ import annotations

import re
from contextlib import closing
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._names import SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage._vfs import file_size, files_are_equal, read_file, sync_new_name
from vaylix_storage.directory._staging import copy_file
from vaylix_storage.errors import CorruptionError, ForeignFormatError, file_errors
from vaylix_storage.format._segment_format import HEADER_BYTES, padding_of, parse_header
from vaylix_storage.format._segment_parts import FormatError, Predecessor, SegmentHeader
from vaylix_storage.format._snapshot_format import SNAPSHOT_HEADER_BYTES, SnapshotHeader
from vaylix_storage.format._snapshot_format import parse_header as parse_snapshot_header
from vaylix_storage.log._catalog import NameKind, parse_segment_name
from vaylix_storage.snapshot._manifest import parse_snapshot_name

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage._vfs import Vfs


_PERIOD_NAME: Final = re.compile(r"([0-9a-f]{32})(?:\.until-([0-9]{1,20}))?")
# A frame ends with its tag and at most as many bytes of padding.
_TAG_BYTES: Final = 16
_REMEDY: Final = "move this file away, and keep it until you know where it came from"


class ArchivedSegment(msgspec.Struct, frozen=True):
    """A segment in an archive; only its header has been read."""

    path: Path
    header: SegmentHeader
    last_index: int
    size_bytes: int


class ArchivedSnapshot(msgspec.Struct, frozen=True):
    """A snapshot in an archive; only its header has been read."""

    path: Path
    header: SnapshotHeader
    size_bytes: int


class ArchivePeriod(msgspec.Struct, frozen=True, eq=False):
    """One directory of an archive: what was archived until the log went back, or since then.

    `is_mixed` says that an earlier release has put segments of two histories into it.
    """

    path: Path
    timeline: bytes
    until_ms: int | None
    segments: tuple[ArchivedSegment, ...]
    snapshots: tuple[ArchivedSnapshot, ...]
    is_mixed: bool


def archive_segment(path: Path, archive: Path, *, vfs: Vfs, timeline: bytes) -> Path:
    """Copy a sealed segment into the archive unless it is there; return the path of the copy.

    When this returns, the copy is on the disk and equal to the original, which may be removed.
    Raises CorruptionError if the archive has other content under that name or the new copy differs
    from the original, ForeignFormatError for a segment of another timeline, and FileSystemError.
    """
    parsed_name = parse_segment_name(path.name)
    if parsed_name is None or parsed_name[1] is not NameKind.SEALED:
        raise ValueError("only a sealed segment can be archived")
    _check_timeline(path, read_segment_header(path, vfs).timeline, timeline)
    return _archive(path, archive / timeline.hex() / WAL_NAME, vfs)


def archive_snapshot(path: Path, archive: Path, *, vfs: Vfs, timeline: bytes) -> Path:
    """Copy a snapshot into the archive unless it is there; return the path of the copy.

    The guarantees and errors are those of `archive_segment`.
    """
    if parse_snapshot_name(path.name) is None:
        raise ValueError("only a finished snapshot can be archived")
    _check_timeline(path, read_snapshot_header(path, vfs).timeline, timeline)
    return _archive(path, archive / timeline.hex() / SNAPSHOTS_NAME, vfs)


def list_periods(archive: Path, vfs: Vfs) -> list[ArchivePeriod]:
    """Return the periods of all timelines, the oldest of each first.

    Only headers are read, and no key is needed. A directory that does not exist holds nothing.
    Raises CorruptionError, ForeignFormatError, FileSystemError.
    """
    return [_list_period(*found, vfs) for found in period_directories(archive, vfs)]


def period_directories(archive: Path, vfs: Vfs) -> list[tuple[Path, bytes, int | None]]:
    """Return path, timeline and end of each period, as `list_periods` orders them."""
    with file_errors("cannot read the archive", archive):
        names = vfs.list_subdirectories(archive) if vfs.exists(archive) else []
    found = [
        (archive / name, bytes.fromhex(match[1]), int(match[2]) if match[2] else None)
        for name in names
        if (match := _PERIOD_NAME.fullmatch(name))
    ]
    return sorted(found, key=lambda item: (item[1], inf if item[2] is None else item[2]))


def set_aside_name(timeline: bytes, until_ms: int) -> str:
    """Return the name of a period that has ended."""
    return f"{timeline.hex()}.until-{until_ms}"


def sealed_segments(directory: Path, vfs: Vfs) -> list[tuple[int, int, Path]]:
    """Return first entry, last entry and path of each sealed segment by its name, in order."""
    return sorted(
        (name[0], int(file.stem.partition("-")[2]), file)
        for file in files_in(directory, vfs)
        if (name := parse_segment_name(file.name)) is not None and name[1] is NameKind.SEALED
    )


def overlap(ranges: Iterable[tuple[int, int]]) -> bool:
    """Return whether two segments hold the same index, which those of one history never do."""
    return any(after[0] <= before[1] for before, after in pairwise(sorted(ranges)))


def is_predecessor(path: Path, predecessor: Predecessor, vfs: Vfs) -> bool:
    """Return whether a segment has the frame that a header continues; needs no key. OSError."""
    size = 2 * _TAG_BYTES
    with closing(vfs.open(path)) as file:
        end = file.read_at(max(predecessor.counted_bytes - size, 0), size)
    return any(end.endswith(predecessor.tag + padding_of(rest)) for rest in range(_TAG_BYTES))


def _list_period(path: Path, timeline: bytes, until_ms: int | None, vfs: Vfs) -> ArchivePeriod:
    segments = []
    for first_index, last_index, file in sealed_segments(path / WAL_NAME, vfs):
        header = read_segment_header(file, vfs)
        _check_timeline(file, header.timeline, timeline)
        if header.first_index != first_index:
            reason = f"the segment begins with entry {header.first_index}"
            raise CorruptionError(reason, path=file, offset=24, remedy=_REMEDY)
        segments.append(ArchivedSegment(file, header, last_index, _size(file, vfs)))
    snapshots = []
    for file in files_in(path / SNAPSHOTS_NAME, vfs):
        if parse_snapshot_name(file.name) is None:
            continue
        snapshot = read_snapshot_header(file, vfs)
        _check_timeline(file, snapshot.timeline, timeline)
        snapshots.append(ArchivedSnapshot(file, snapshot, _size(file, vfs)))
    segments.sort(key=lambda archived: archived.header.number)
    snapshots.sort(key=lambda archived: archived.header.meta.index)
    is_mixed = overlap((part.header.first_index, part.last_index) for part in segments)
    return ArchivePeriod(path, timeline, until_ms, tuple(segments), tuple(snapshots), is_mixed)


def _archive(source: Path, directory: Path, vfs: Vfs) -> Path:
    target = directory / source.name
    with file_errors("cannot be archived", source):
        vfs.make_directory(directory)
        if vfs.exists(target):
            if not files_are_equal(vfs, source, target):
                raise CorruptionError(
                    f"it is not what {source} is, and an archive is never changed",
                    path=target,
                    offset=0,
                    remedy=_REMEDY,
                )
            # A process that was killed may have left the name without syncing it.
            vfs.sync_directory(directory)
            return target
        _copy(source, target, vfs)
    return target


def _copy(source: Path, target: Path, vfs: Vfs) -> None:
    staging = target.with_name(target.name + ".tmp")
    if vfs.exists(staging):
        vfs.unlink(staging)
    copy_file(source, staging, vfs)
    if not files_are_equal(vfs, source, staging):
        raise CorruptionError(
            "the copy in the archive is not what was written",
            path=staging,
            offset=0,
            remedy="check the volume of the archive",
        )
    vfs.rename(staging, target)
    sync_new_name(vfs, target)


def files_in(directory: Path, vfs: Vfs) -> list[Path]:
    """Return the files in a directory, none when it does not exist; FileSystemError."""
    with file_errors("cannot be listed", directory):
        if not vfs.exists(directory):
            return []
        return [directory / name for name in vfs.list_directory(directory)]


def read_segment_header(path: Path, vfs: Vfs) -> SegmentHeader:
    """Return the header of a segment, not authenticated.

    Raises CorruptionError, FileSystemError.
    """
    try:
        return parse_header(_beginning(path, HEADER_BYTES, vfs))[0]
    except FormatError as error:
        raise CorruptionError(str(error), path=path, offset=0, remedy=_REMEDY) from error


def read_snapshot_header(path: Path, vfs: Vfs) -> SnapshotHeader:
    """Return the header of a snapshot, not authenticated; as `read_segment_header`."""
    try:
        return parse_snapshot_header(_beginning(path, SNAPSHOT_HEADER_BYTES, vfs))[0]
    except FormatError as error:
        raise CorruptionError(str(error), path=path, offset=0, remedy=_REMEDY) from error


def _beginning(path: Path, size: int, vfs: Vfs) -> bytes:
    with file_errors("cannot be read", path):
        return read_file(vfs, path, size)


def _size(path: Path, vfs: Vfs) -> int:
    with file_errors("cannot be read", path):
        return file_size(vfs, path)


def _check_timeline(path: Path, found: bytes, timeline: bytes) -> None:
    if found != timeline:
        raise ForeignFormatError(
            f"the file belongs to another timeline ({found.hex()})", path=path, remedy=_REMEDY
        )
