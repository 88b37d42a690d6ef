"""Retention: how many segments and snapshots are kept, how large, how old. Pure.

Some files are kept under every policy: the active segment, segments with entries that the current
snapshot does not hold, the current snapshot, and what a live follower still needs. The last has a
bound, because a follower that never catches up must not fill the disk: one that needs more than the
bound gets a snapshot instead, so it is then ignored.

Segments are removed oldest first, so a segment stays if an older one does. Exceeding any one limit
suffices to remove a segment or snapshot.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.log._segment_facts import SegmentStat


_Limit = Annotated[int, msgspec.Meta(ge=0)] | None


class RetentionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on the old segments and snapshots that are kept; None means no such limit.

    The limits count only sealed segments, which accept no more entries.

    - `segments_max`, `segment_bytes_max`: the number of segments, and their total size.
    - `segment_age_ms_max`: the age of a segment's last entry.
    - `snapshots_max`: the number of snapshots, the current one included.
    - `snapshot_age_ms_max`: the age of each snapshot but the current one.
    - `follower_bytes_max`: the log that a follower still needs is kept despite these limits, unless
      it is larger than this.
    - `recovery_window_ms`: how far back from now a point-in-time restore should reach. Older
      segments are removed, except those that lead from a kept snapshot into that period. The other
      limits apply regardless.

    No limit removes the current snapshot, or a segment with entries after it.
    """

    segments_max: _Limit = 128
    segment_bytes_max: _Limit = None
    segment_age_ms_max: _Limit = None
    snapshots_max: int = 2
    snapshot_age_ms_max: _Limit = None
    follower_bytes_max: int = 1024 * 1024 * 1024
    recovery_window_ms: _Limit = None

    def __post_init__(self) -> None:
        """Refuse limits that make no sense."""
        limits = (
            self.segments_max,
            self.segment_bytes_max,
            self.segment_age_ms_max,
            self.snapshot_age_ms_max,
            self.follower_bytes_max,
            self.recovery_window_ms,
        )
        if any(limit is not None and limit < 0 for limit in limits):
            raise ValueError("a limit must not be negative")
        if self.snapshots_max < 1:
            raise ValueError("at least one snapshot must be kept")


def removable_before(
    segments: Sequence[SegmentStat],
    *,
    snapshot_index: int,
    policy: RetentionPolicy,
    now_ms: int,
    needed_from: int | None = None,
    time_of: Callable[[int], int] = lambda _: 0,
    uncounted: Container[int] = (),
    outdated_index: int = 0,
) -> int:
    """Return the index before which segments may be removed; `Log.remove_before` takes it.

    `segments` are those of the log, oldest first. `snapshot_index` is where the current snapshot
    ends, 0 without one. `needed_from` is the first entry that a live follower still needs.
    `time_of` is `Log.time_of`, for segments whose times are unknown. `uncounted` has the first
    indexes of segments that `segments_max` does not count. `outdated_index` is the result of
    `last_before_window`.
    """
    sealed = [segment for segment in segments if segment.is_sealed]
    kept_count = sum(segment.first_index not in uncounted for segment in sealed)
    kept_bytes = sum(segment.size_bytes for segment in sealed)
    bound = snapshot_index
    if needed_from is not None and _is_within_follower_limit(segments, needed_from, policy):
        bound = min(bound, needed_from - 1)
    removable = 0
    age_ms = policy.segment_age_ms_max
    for position, segment in enumerate(sealed):
        if segment.last_index > bound or not (
            segment.last_index <= outdated_index
            or _exceeds(kept_count, policy.segments_max)
            or _exceeds(kept_bytes, policy.segment_bytes_max)
            or (age_ms is not None and _ends_before(now_ms - age_ms, segments[position:], time_of))
        ):
            break
        removable = segment.last_index
        kept_count -= segment.first_index not in uncounted
        kept_bytes -= segment.size_bytes
    return removable + 1


def last_before_window(
    segments: Sequence[SegmentStat],
    kept: Sequence[SnapshotMeta],
    *,
    since_ms: int,
    drops_snapshots: bool,
    time_of: Callable[[int], int],
    uncounted: Container[int],
) -> int:
    """Return the last entry that a recovery to `since_ms` or later does not need; 0 if none.

    A recovery needs a base and all entries after it. The bases are the `kept` snapshots, and the
    beginning of a complete log. That one has no protection while the policy `drops_snapshots`:
    otherwise a log whose snapshots never get as old as the window would never be shortened.
    """
    first_index = segments[0].first_index
    for meta in reversed(kept):
        if meta.timestamp_ms <= since_ms and meta.index >= first_index - 1:
            return meta.index
    last_index = 0
    if first_index > 1 or drops_snapshots:
        for position, segment in enumerate(segments[:-1]):
            if not _ends_before(since_ms, segments[position:], time_of):
                break
            # A segment that only an interim snapshot has split off stays as long as its successor.
            if segment.first_index not in uncounted:
                last_index = segment.last_index
    return last_index


def kept_snapshots(created_at_ms: Sequence[int], *, policy: RetentionPolicy, now_ms: int) -> int:
    """Return how many of the newest snapshots are kept.

    `created_at_ms` are the times of all snapshots, oldest first; the last is the current one.
    """
    kept = 0
    for created in reversed(created_at_ms[-policy.snapshots_max :]):
        if kept > 0 and _exceeds(now_ms - created, policy.snapshot_age_ms_max):
            break
        kept += 1
    return kept


def _ends_before(
    time_ms: int, segments: Sequence[SegmentStat], time_of: Callable[[int], int]
) -> bool:
    """Return whether the last entry of the first of these segments is older than `time_ms`."""
    segment = segments[0]
    if segment.last_timestamp_ms:
        return segment.last_timestamp_ms < time_ms
    # The first entry of a segment costs one read, and the last a pass over the file. A later entry
    # also dates a segment that is damaged.
    later_ms = next(filter(None, (time_of(later.first_index) for later in segments[1:])), 0)
    return 0 < later_ms < time_ms or (time_of(segment.last_index) or later_ms) < time_ms


def _is_within_follower_limit(
    segments: Sequence[SegmentStat], needed_from: int, policy: RetentionPolicy
) -> bool:
    needed = [segment for segment in segments if segment.last_index >= needed_from]
    return sum(segment.size_bytes for segment in needed) <= policy.follower_bytes_max


def _exceeds(value: int, limit: int | None) -> bool:
    return limit is not None and value > limit
