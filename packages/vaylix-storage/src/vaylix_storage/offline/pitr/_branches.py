"""The histories of a timeline whose log went back, and the choice among them.

A *branch* is the lineage of the source's newest segment, or of the last one of a period of the
archive, with the archived snapshots that agree with it. Usually there is one history, and the
longest branch is all of it.

- Entries are counted along the newest branch that contains the source.
- A time is restored from the branch that the server was writing then. A period holds one history,
  so a branch with an entry between that time and the end of its period is that one.
- That fails where abandoned writes had left nothing in the archive, or an earlier release has mixed
  a period. So if another branch has an entry that is closer to the time, the source decides if it
  has that entry. Otherwise the time is refused.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field, replace
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_storage.errors import RestorePointError
from vaylix_storage.offline._times import time_text
from vaylix_storage.offline.pitr._past_log import PastLog

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage.directory._archive import ArchivedSnapshot, ArchivePeriod
    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.offline.pitr._lineage import SegmentPool
    from vaylix_storage.offline.pitr._segment_reader import SegmentFile

_OTHER_SOURCE: Final = "as the source, name the directory that the server used at that time"


@dataclass(eq=False)
class Branch:
    """One history. `left_out` are the archived files of others."""

    log: PastLog
    has_source: bool
    own_snapshots: list[SnapshotMeta] = field(default_factory=list)
    archived_snapshots: list[ArchivedSnapshot] = field(default_factory=list)
    left_out: list[Path] = field(default_factory=list)

    def times_around(self, timestamp_ms: int) -> tuple[float, float]:
        """Return the times of the last entry up to a time, and of the first one from it on."""
        metas = [*self.own_snapshots, *(file.header.meta for file in self.archived_snapshots)]
        if self.log.unread_end is not None:
            # The later snapshots lack their key, too.
            metas = [meta for meta in metas if meta.index <= self.log.last_index]
        times = [*self.log.times_near(timestamp_ms), *(meta.timestamp_ms for meta in metas)]
        return (
            max((time for time in times if time <= timestamp_ms), default=-inf),
            min((time for time in times if time >= timestamp_ms), default=inf),
        )


class Branches:
    """All branches; the first of `all` is the newest that contains the source."""

    def __init__(self, pool: SegmentPool) -> None:
        periods, reader = pool.periods, pool.reader
        self._periods = periods
        self._pool = pool
        self._source = PastLog(reader, pool.lineage(pool.own[-1]) if pool.own else [])
        logs = [(-1, self._source)]
        for position, period in enumerate(periods):
            tips = [tip for tip in pool.tips(period) if not _holds(self._source, tip)]
            logs += [(position, PastLog(reader, pool.lineage(tip))) for tip in tips]
        logs.sort(key=lambda item: (item[0], item[1].last_timestamp_ms), reverse=True)
        self.all = sorted(
            (self._branch(log) for _, log in logs), key=lambda branch: not branch.has_source
        )

    def at(self, timestamp_ms: int, source: Path) -> Branch:
        """Return the branch that was current at a time. RestorePointError if that is unknown."""
        ends = [period.until_ms for period in self._periods if period.until_ms is not None]
        begin_ms = max((end for end in ends if end <= timestamp_ms), default=None)
        end_ms = min((end for end in ends if end > timestamp_ms), default=None)
        branch = self._current(timestamp_ms, begin_ms, end_ms, source)
        # A snapshot of a later period would look like a continuation behind a gap.
        snapshots = [
            file
            for file in branch.archived_snapshots
            if end_ms is None or file.header.meta.timestamp_ms <= end_ms
        ]
        return replace(branch, archived_snapshots=snapshots)

    def _current(
        self, timestamp_ms: int, begin_ms: int | None, end_ms: int | None, source: Path
    ) -> Branch:
        period = next((period for period in self._periods if period.until_ms == end_ms), None)
        around = {branch: branch.times_around(timestamp_ms) for branch in self.all}
        closest = max(self.all, key=lambda branch: around[branch][0])
        closest_ms = around[closest][0]
        has_entry = begin_ms is None or closest_ms >= begin_ms
        current = [branch for branch in self.all if around[branch][1] < (end_ms or inf)]
        if current:
            # Of branches that share these entries, one may have a gap here.
            whole = [branch for branch in current if branch.log.spans(timestamp_ms)]
            branch = whole[0] if whole else max(current, key=lambda branch: around[branch][0])
            if around[branch][0] == closest_ms or not has_entry:
                return branch
            if any(time == closest_ms for time in self._source.times_near(timestamp_ms)):
                return closest
            raise _unknown(timestamp_ms, source, "the archive mixes two histories of that time")
        # The time lies after all entries of its period that can be read.
        for branch in self.all:
            if (unread := branch.log.unread_end) is not None and unread.period is period:
                remedy = "give the tool the wrapping key that the server used last"
                raise _unknown(timestamp_ms, source, branch.log.problems[-1], remedy)
        if not has_entry:
            reason = f"the log went back at {time_text(begin_ms or 0)}"
            raise _unknown(timestamp_ms, source, f"{reason}, and its later entries are missing")
        if period is None or end_ms is None or period.is_mixed:
            return closest
        if not self._source_continues(period):
            reason = f"the log went back at {time_text(end_ms)}"
            raise _unknown(
                timestamp_ms, source, f"{reason}, and the last entries before are missing"
            )
        # What a later period adds behind a gap does not mean that entries of this time are missing.
        own = next(branch for branch in self.all if branch.log is self._source)
        return max((own, self.all[0]), key=lambda branch: around[branch][0])

    def _source_continues(self, period: ArchivePeriod) -> bool:
        """Return whether the source has all that a period ends with."""
        return all(_holds(self._source, tip) for tip in self._pool.tips(period)) and all(
            file.header.meta.index <= self._source.last_index for file in period.snapshots
        )

    def _has_source(self, log: PastLog) -> bool:
        """Return whether a log has the source's last committed entry, or follows it after a gap."""
        source, snapshots = self._source, self._pool.own_snapshots
        commit, last = source.commit, source.last_index
        index = last if commit is None else min(commit, last)
        time_ms = source.time_of(index)
        if snapshots and (time_ms is None or snapshots[-1].index > index):
            index, time_ms = snapshots[-1].index, snapshots[-1].timestamp_ms
        if log is source or time_ms is None:
            return True
        if (found_ms := log.time_of(index)) is not None:
            return found_ms == time_ms
        metas = (file.header.meta for period in self._periods for file in period.snapshots)
        times = {meta.timestamp_ms for meta in metas if meta.index == index}
        return log.includes(self._pool.own[-1].header) and times <= {time_ms}

    def _branch(self, log: PastLog) -> Branch:
        branch = Branch(log, self._has_source(log))
        times = _EntryTimes(log.times)
        branch.own_snapshots = [
            meta
            for meta in self._pool.own_snapshots
            if branch.has_source or log.times.get(meta.index) == meta.timestamp_ms
        ]
        taken = {meta.index for meta in branch.own_snapshots}
        for meta in branch.own_snapshots:
            times.add(meta)
        # Where two snapshots exclude each other, the newer one stays.
        for period in reversed(self._periods):
            foreign = [
                file
                for file in self._pool.archived
                if file.period is period and not _holds(log, file)
            ]
            branch.left_out += [file.path for file in foreign]
            fork = min((log.first_missing(file.header) for file in foreign), default=inf)
            if foreign:
                fork = min(fork, log.last_index + 1)
            for file in sorted(period.snapshots, key=lambda file: -file.header.meta.created_at_ms):
                meta = file.header.meta
                if not times.admit(meta, period.until_ms, is_doubtful=meta.index >= fork):
                    branch.left_out.append(file.path)
                elif meta.index not in taken:
                    taken.add(meta.index)
                    times.add(meta)
                    branch.archived_snapshots.append(file)
        return branch


class _EntryTimes:
    """The known times of some entries of a branch. Times never decrease along one history."""

    def __init__(self, times: dict[int, int]) -> None:
        self._marks = sorted(times.items())

    def add(self, meta: SnapshotMeta) -> None:
        if meta.timestamp_ms:
            mark = (meta.index, meta.timestamp_ms)
            self._marks.insert(bisect_left(self._marks, mark), mark)

    def admit(self, meta: SnapshotMeta, until_ms: int | None, *, is_doubtful: bool) -> bool:
        """Return whether a snapshot from a period that ended at `until_ms` is of this branch."""
        if not meta.timestamp_ms:
            return not is_doubtful
        position = bisect_left(self._marks, (meta.index, 0))
        if position < len(self._marks):
            index, after_ms = self._marks[position]
            if index == meta.index:
                return after_ms == meta.timestamp_ms
            if not meta.timestamp_ms <= after_ms <= (inf if until_ms is None else until_ms):
                return False
        return not is_doubtful and (
            not position or self._marks[position - 1][1] <= meta.timestamp_ms
        )


def _holds(log: PastLog, file: SegmentFile) -> bool:
    return log.first_missing(file.header) > (file.last_index or 0)


def _unknown(
    timestamp_ms: int, source: Path, reason: str, remedy: str = _OTHER_SOURCE
) -> RestorePointError:
    what = f"the time {time_text(timestamp_ms)} cannot be restored"
    return RestorePointError(f"{what}: {reason}", path=source, remedy=remedy)
