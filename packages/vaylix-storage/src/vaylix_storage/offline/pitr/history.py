"""The moments that a directory and its archive can restore, read from the records themselves.

A point can be restored from the newest snapshot at or below it if no entry is missing between the
two. What belongs to another timeline is another history: it is listed, and never mixed with this
one. Neither are the branches of a log that went back (`_branches`).

A durable entry need not be committed. With a single voter it is: there a sync is the commit. A
history that has held a change of the membership is that of a cluster, where the commit index that
was written last decides.

A log entry is *committed* once no change of the leader can undo it; without a cluster, every synced
entry is.
"""

from __future__ import annotations

from collections import deque
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from vaylix_storage._names import MANIFEST_NAME, SNAPSHOTS_NAME
from vaylix_storage.directory._archive import list_periods
from vaylix_storage.errors import CorruptionError, FileSystemError, KeyringError, StorageError
from vaylix_storage.format._snapshot_format import SectionCounts, SnapshotMeta
from vaylix_storage.offline._examination import open_snapshot
from vaylix_storage.offline._layout import load_identity
from vaylix_storage.offline.pitr._archived_keys import load_all_keys
from vaylix_storage.offline.pitr._branches import Branch, Branches
from vaylix_storage.offline.pitr._lineage import SegmentPool
from vaylix_storage.snapshot._manifest import load_manifest, snapshot_name

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.directory._archive import ArchivedSnapshot, ArchivePeriod
    from vaylix_storage.format._batch import Batch
    from vaylix_storage.keys._key_providers import KeyProvider
    from vaylix_storage.keys._keyring import Keyring
    from vaylix_storage.offline.pitr._past_log import PastLog, PastSegment
    from vaylix_storage.snapshot._manifest import Manifest
    from vaylix_storage.snapshot._snapshot import SnapshotReader


class PastSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot that can be restored.

    `end_tag` is the authentication tag of its last chunk, as the directory's list of snapshots
    (`manifest.bin`) records it. It is None for an archived snapshot.
    """

    path: Path
    meta: SnapshotMeta
    size_bytes: int
    is_archived: bool
    end_tag: bytes | None


class Interval(msgspec.Struct, frozen=True, kw_only=True):
    """A range of log entries, to each of which the directory can be restored.

    The times are the timestamps of its first and last entry. Index 0, the empty state, has time 0.
    """

    earliest: int
    earliest_timestamp_ms: int
    latest: int
    latest_timestamp_ms: int


class History:
    """The snapshots and log entries from which a directory can be restored.

    `read_history` makes one, for the directory's timeline. No method changes a file.

    `problems` has messages about snapshots and archived segments that are damaged or lost, and so
    of no use; `lost_snapshots` describes the unusable snapshots whose position in the log is still
    known. `notes` has remarks that mean no damage, among them `archive_note` if the archive is
    empty or missing.
    """

    def __init__(
        self, *, timeline: bytes, keyring: Keyring, vfs: Vfs, log: PastLog, others: tuple[str, ...]
    ) -> None:
        self.timeline = timeline
        self.keyring = keyring
        self.snapshots: list[PastSnapshot] = []
        self.lost_snapshots: list[PastSnapshot] = []
        self.other_timelines = others
        self.problems = log.problems
        self.notes: list[str] = []
        self.archive_note: str | None = None
        self._log = log
        # The logs of the other branches.
        self._rivals: list[PastLog] = []
        self._vfs = vfs

    @property
    def segments(self) -> list[PastSegment]:
        """The segments of directory and archive, in order."""
        return self._log.segments

    @property
    def last_index(self) -> int:
        """The highest index of any entry in the log or in a snapshot, even an unusable snapshot."""
        in_log = max((last for _, last in self._log.runs()), default=0)
        return max(in_log, self._last_in_snapshots)

    @property
    def committed_index(self) -> int:
        """The last entry that is known to be committed."""
        if self._log.commit is None:
            return self.last_index
        return min(max(self._log.commit, self._last_in_snapshots), self.last_index)

    @property
    def _last_in_snapshots(self) -> int:
        """The last entry of any snapshot: even a lost one proves that it was committed."""
        known = (*self.snapshots, *self.lost_snapshots)
        return max((part.meta.index for part in known), default=0)

    def intervals(self, limit: int) -> tuple[Interval, ...]:
        """Return the restorable ranges up to entry `limit`, oldest first; gaps separate them."""
        found = [
            Interval(
                earliest=meta.index,
                earliest_timestamp_ms=meta.timestamp_ms,
                latest=meta.index,
                latest_timestamp_ms=meta.timestamp_ms,
            )
            for meta in (part.meta for part in self.snapshots)
        ]
        runs = self._log.runs()
        if not self.last_index:
            # Nothing was ever written, which can be restored.
            runs = [(1, 0)]
        for run in runs:
            start = self._start_of(run)
            last = min(run[1], limit)
            if start is not None and start[0] <= last:
                found.append(
                    Interval(
                        earliest=start[0],
                        earliest_timestamp_ms=start[1],
                        latest=last,
                        latest_timestamp_ms=self._time_of(run, last) or start[1],
                    )
                )
        merged: list[Interval] = []
        for part in sorted(found, key=lambda part: (part.earliest, -part.latest)):
            if part.earliest > limit:
                continue
            if not merged or part.earliest > merged[-1].latest + 1:
                merged.append(part)
            elif part.latest > merged[-1].latest:
                merged[-1] = msgspec.structs.replace(
                    merged[-1],
                    latest=part.latest,
                    latest_timestamp_ms=part.latest_timestamp_ms,
                )
        return tuple(merged)

    def bases_for(self, index: int) -> Iterator[PastSnapshot | None]:
        """Yield the snapshots from which a replay of the log reaches `index`, newest first.

        Last comes None, if a replay from the very first entry reaches it without any snapshot.
        """
        for snapshot in reversed(self.snapshots):
            at = snapshot.meta.index
            if at == index or (at < index and self._run_for(at, index) is not None):
                yield snapshot
        if self._run_for(0, index) is not None or not self.last_index:
            yield None

    def batches(self, base_index: int, last_index: int) -> Iterator[Batch]:
        """Yield the batches after entry `base_index`, up to `last_index`.

        Nothing is yielded if the log has a gap in that range. Raises CorruptionError.
        """
        run = self._run_for(base_index, last_index)
        if run is not None and last_index > base_index:
            yield from self._log.batches(run, base_index + 1, last_index)

    def batches_after(self, index: int) -> Iterator[Batch]:
        """Yield all readable batches with entries after `index`, also those behind a gap.

        If the data directory was once replaced by an older copy, the archive can hold an abandoned
        branch of the log, with other entries at the same indexes. The batches of such branches come
        last, each from where it departs from this log.
        """
        after = [(self._log, index), *((log, log.last_shared(self._log)) for log in self._rivals)]
        for log, last_index in after:
            for run in log.runs():
                if run[0] <= run[1] > last_index:
                    # The damage is among the `problems`.
                    with suppress(CorruptionError):
                        yield from log.batches(run, last_index + 1, run[1])

    def bytes_for(self, base_index: int, last_index: int) -> int:
        """Return the size of the log files with entries after `base_index`, up to `last_index`."""
        run = self._run_for(base_index, last_index)
        return sum(
            part.size_bytes
            for part in (() if run is None else self._log.parts(run))
            if part.last_index > base_index and part.first_index <= last_index
        )

    def index_at(self, timestamp_ms: int, limit: int) -> int | None:
        """Return the index of the last entry at or before a time, but at most `limit`.

        Return None if the time lies before the first of `intervals(limit)`, or in a gap of the log,
        where a missing entry could be the right one.
        """
        found = None
        intervals = self.intervals(limit)
        for position, part in enumerate(intervals):
            if part.earliest_timestamp_ms > timestamp_ms:
                break
            found = part.latest
            if part.latest_timestamp_ms > timestamp_ms:
                found = self._last_until(timestamp_ms, part)
            elif position + 1 < len(intervals) or part.latest < limit:
                # What follows is missing, unless the next interval is at or before this time, too.
                found = None
        return found

    def read_whole(self, snapshot: PastSnapshot) -> tuple[SectionCounts, ...]:
        """Verify a snapshot by reading all of it; return the counts of each of its named parts.

        Raises subclasses of StorageError.
        """
        with closing(self.open(snapshot)) as reader:
            deque(reader.chunks(), maxlen=0)
            if reader.meta != snapshot.meta:
                raise reader.corruption("the snapshot is not the one that the manifest describes")
            return reader.sections

    def open(self, snapshot: PastSnapshot) -> SnapshotReader:
        """Open a snapshot for reading."""
        return open_snapshot(
            snapshot.path,
            vfs=self._vfs,
            keyring=self.keyring,
            timeline=self.timeline,
            end_tag=snapshot.end_tag,
        )

    def check_snapshots(self) -> None:
        """Read each snapshot to its end, and move the unreadable ones to `lost_snapshots`."""
        for snapshot in list(self.snapshots):
            try:
                self.read_whole(snapshot)
            except (CorruptionError, FileSystemError, KeyringError) as error:
                self.drop(snapshot, error)

    def nothing_left(self, path: Path) -> CorruptionError:
        """Return the error to raise if no point can be restored; it lists `problems`."""
        return CorruptionError(
            f"nothing can be restored: {'; '.join(self.problems)}",
            path=path,
            remedy="bring back what is lost from a copy, or name the archive that has more",
        )

    def drop(self, snapshot: PastSnapshot, error: StorageError) -> None:
        """Move an unreadable snapshot to `lost_snapshots`, and add `error` to `problems`."""
        self.snapshots.remove(snapshot)
        self.lost_snapshots.append(snapshot)
        text = str(error)
        self.problems.append(text if str(snapshot.path) in text else f"{snapshot.path}: {text}")

    def _run_for(self, base_index: int, last_index: int) -> tuple[int, int] | None:
        """Return a part of the log without a gap from after a base to an entry."""
        for run in self._log.runs():
            if run[0] <= base_index + 1 and last_index <= run[1]:
                return run
        return None

    def _start_of(self, run: tuple[int, int]) -> tuple[int, int] | None:
        """Return the first point within a run, and its time; None if nothing leads into it."""
        if run[0] == 1:
            return 0, 0
        for snapshot in self.snapshots:
            if run[0] - 1 <= snapshot.meta.index <= run[1]:
                return snapshot.meta.index, snapshot.meta.timestamp_ms
        return None

    def _time_of(self, run: tuple[int, int], index: int) -> int:
        """Return the time of an entry of a run, 0 if it is before its first one."""
        for part in self._log.parts(run):
            if part.first_index <= index == part.last_index:
                return part.last_timestamp_ms
        return next(
            (batch.timestamp_ms for batch in self._log.batches(run, index, index)),
            0,
        )

    def _last_until(self, timestamp_ms: int, interval: Interval) -> int:
        """Return the last entry of an interval at or before a time after its beginning."""
        found = interval.earliest
        for snapshot in self.snapshots:
            meta = snapshot.meta
            inside = interval.earliest <= meta.index <= interval.latest
            if inside and meta.timestamp_ms <= timestamp_ms:
                found = max(found, meta.index)
        for run in self._log.runs():
            for part in self._log.parts(run):
                if part.last_index < part.first_index or part.first_timestamp_ms > timestamp_ms:
                    continue
                if part.last_timestamp_ms <= timestamp_ms and part.last_index <= interval.latest:
                    found = max(found, part.last_index)
                    continue
                for batch in self._log.batches(run, part.first_index, part.last_index):
                    if batch.timestamp_ms <= timestamp_ms and batch.first_index <= interval.latest:
                        found = max(found, min(batch.last_index, interval.latest))
        return found


def read_history(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    archive: Path | None = None,
    timestamp_ms: int | None = None,
) -> History:
    """Read what can be restored from a directory that is not in use.

    If the log went back, this is the newest history that contains the directory, or the one that
    was current at `timestamp_ms`; RestorePointError if that is unknown. Raises CorruptionError for
    a damaged log, KeyringError, ForeignFormatError, FileSystemError, OSError.
    """
    timeline = bytes.fromhex(load_identity(path, vfs).timeline)
    listed = [] if archive is None else list_periods(archive, vfs)
    periods = [period for period in listed if period.timeline == timeline]
    keyring = load_all_keys(path, periods, vfs=vfs, provider=provider)
    manifest = load_manifest(path / MANIFEST_NAME, vfs=vfs, keyring=keyring, timeline=timeline)
    pool = SegmentPool(
        path, periods, vfs=vfs, keyring=keyring, timeline=timeline, manifest=manifest
    )
    branches = Branches(pool)
    branch = branches.all[0] if timestamp_ms is None else branches.at(timestamp_ms, path)
    others = dict.fromkeys(part.timeline.hex() for part in listed if part.timeline != timeline)
    history = History(
        timeline=timeline, keyring=keyring, vfs=vfs, log=branch.log, others=tuple(others)
    )
    history._rivals = [other.log for other in branches.all if other.log is not branch.log]  # noqa: SLF001
    if archive is not None and not listed:
        # A server creates its archive with the first file, so this need not be a mistake.
        state = "is empty" if vfs.exists(archive) else "does not exist"
        history.archive_note = f"the archive {archive} {state}"
        history.notes.append(history.archive_note)
    _report_branches(history, branch, periods)
    history.snapshots = [
        part for part in _named_snapshots(path, manifest) if part.meta in branch.own_snapshots
    ]
    _add_archived_snapshots(history, branch.archived_snapshots)
    return history


def _report_branches(history: History, branch: Branch, periods: Sequence[ArchivePeriod]) -> None:
    for period in periods:
        count = sum(path.is_relative_to(period.path) for path in branch.left_out)
        if period.is_mixed:
            history.problems.append(
                f"{period.path} mixes two histories, since the server went back to a copy; "
                f"{count} of its files are left out"
            )
        elif count:
            history.notes.append(
                f"the server went back to a copy: {count} files in {period.path} belong to another "
                "history, and are left out"
            )
    if not branch.has_source:
        history.notes.append("at that time the server had another history than the source has")


def _named_snapshots(path: Path, manifest: Manifest) -> list[PastSnapshot]:
    return [
        PastSnapshot(
            path=path / SNAPSHOTS_NAME / snapshot_name(entry.meta.index),
            meta=entry.meta,
            size_bytes=entry.size_bytes,
            is_archived=False,
            end_tag=entry.end_tag,
        )
        for entry in manifest.snapshots
    ]


def _add_archived_snapshots(history: History, archived: Sequence[ArchivedSnapshot]) -> None:
    """Add those that the directory does not hold any more, as far as their headers are good."""
    for file in sorted(archived, key=lambda file: file.header.meta.index):
        snapshot = PastSnapshot(
            path=file.path,
            meta=file.header.meta,
            size_bytes=file.size_bytes,
            is_archived=True,
            end_tag=None,
        )
        history.snapshots.append(snapshot)
        try:
            history.open(snapshot).close()
        except (CorruptionError, FileSystemError, KeyringError) as error:
            history.drop(snapshot, error)
    history.snapshots.sort(key=lambda part: part.meta.index)
