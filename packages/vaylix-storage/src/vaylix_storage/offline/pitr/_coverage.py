"""Up to which time a restore reaches, and whether that is known to be the requested one.

A log does not record that nothing was written. So a source that ends before the requested time may
be that of an idle server, or an old copy. The source covers a time if it has an entry from that
time or later, or a snapshot that shows that no entry had followed the last one by then.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_storage.errors import RestorePointError, StorageError
from vaylix_storage.offline._times import LAST_MS, time_text
from vaylix_storage.offline.pitr._options import Point

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage.offline.pitr._options import RestoreOptions
    from vaylix_storage.offline.pitr.history import History

# As seconds, these are the years 2001 to 2286. As milliseconds, they are days of 1970.
_PLAUSIBLE_SECONDS: Final = range(10**9, 10**10)
_IDLE_OR_OLD: Final = "either the server was idle, or the source is an older copy"


class ShortSourceError(RestorePointError):
    """The source does not cover the request.

    `remedy` is `advice`, followed by `offers`: the points that it has, by what they restore.
    """

    advice: str
    offers: dict[str, Point]


class Shortfall(NamedTuple):
    """Why a result may not be the requested state, and what to do about it."""

    reason: str
    remedy: str


class Coverage(NamedTuple):
    """The time up to which a result has all writes, if it is known, and what it may lack."""

    reached_ms: int | None
    shortfall: Shortfall | None = None
    notes: tuple[str, ...] = ()


def coverage_of(history: History, index: int, point: Point, options: RestoreOptions) -> Coverage:
    """Compare a restore up to entry `index` with the requested point. Raises CorruptionError."""
    entry_ms, requested_ms = _time_of(history, index), point.timestamp_ms
    if requested_ms is None:
        return Coverage(entry_ms or None)
    limit = history.last_index if options.include_unconfirmed else history.committed_index
    if index < limit:
        # The next entry is later than the request, or else the restore would have taken it.
        if entry_ms:
            return Coverage(requested_ms)
        return Coverage(requested_ms, _too_early(history, index, requested_ms))
    reached_ms = min(requested_ms, max(entry_ms, _idle_until(history, index)))
    if index < history.last_index and history.index_at(requested_ms, history.last_index) != index:
        return Coverage(entry_ms or None, _unconfirmed(history.last_index - index))
    if reached_ms == requested_ms:
        return Coverage(reached_ms, notes=(_idle_note(entry_ms),) if entry_ms < reached_ms else ())
    return Coverage(reached_ms or None, _too_late(history, reached_ms, requested_ms, options))


def refusal_of(
    shortfall: Shortfall,
    source: Path,
    history: History,
    point: Point,
    options: RestoreOptions,
    *,
    by_entry: bool = False,
) -> StorageError:
    """Return the error for a request that the source does not cover."""
    limit = history.last_index if options.include_unconfirmed else history.committed_index
    if not (parts := history.intervals(limit)):
        return history.nothing_left(source)
    first, last, time_ms = parts[0], parts[-1], point.timestamp_ms
    if time_ms is None:
        before = [part.latest for part in parts if part.latest <= (point.sequence or 0)]
    else:
        before = [part.latest for part in parts if part.latest_timestamp_ms <= time_ms]
        before.append(history.index_at(time_ms, limit) or 0)
    # The newest state has the mistake that a restore to an earlier point is meant to undo.
    nearest = max([*before, first.earliest or min(1, first.latest)])
    offers = {"the nearest point": Point(sequence=nearest)} if nearest < last.latest else {}
    # A time also chooses among the branches of an archive. But the entries that are left out may
    # have the same time as the last one.
    is_timed = time_ms is not None and not by_entry and last.latest == history.last_index
    offers["all that the source has"] = (
        Point(timestamp_ms=last.latest_timestamp_ms)
        if is_timed and 0 < last.latest_timestamp_ms <= LAST_MS
        else Point(sequence=last.latest)
    )
    reason, advice = shortfall
    if history.archive_note is not None:
        reason = f"{history.archive_note}; without it, {reason}"
        advice = f"check the path of the archive, and that it is mounted; {advice}"
        offers = {f"{what} without an archive": at for what, at in offers.items()}
    remedy = "; ".join([advice, *(f"{at} restores {what}" for what, at in offers.items())])
    error = ShortSourceError(reason, path=source, remedy=remedy)
    error.advice, error.offers = advice, offers
    return error


def remedy_for_seconds(timestamp_ms: int) -> str | None:
    """Return a remedy if a time in ms looks like one in seconds."""
    if timestamp_ms not in _PLAUSIBLE_SECONDS:
        return None
    return f"{timestamp_ms} looks like seconds, so pass --to-timestamp-ms {timestamp_ms * 1000}"


def _time_of(history: History, index: int) -> int:
    """Return the time of an entry; 0 for the empty state and for a migrated one without a time."""
    for snapshot in history.snapshots:
        if snapshot.meta.index == index:
            return snapshot.meta.timestamp_ms
    batches = history.batches(index - 1, index) if index else ()
    return next((batch.timestamp_ms for batch in batches), 0)


def _idle_until(history: History, index: int) -> int:
    """Return when a standalone server took a snapshot that ends with this entry; 0 if none did.

    A cluster member, which has a term, may have been cut off. A restore or a migration also dates
    its snapshot anew, but leaves no log with the snapshot's last entry.
    """
    if not any(part.first_index <= index <= part.last_index for part in history.segments):
        return 0
    metas = (snapshot.meta for snapshot in history.snapshots)
    return max(
        (meta.created_at_ms for meta in metas if meta.index == index and not meta.term), default=0
    )


def _idle_note(entry_ms: int) -> str:
    return (
        f"the last write of the source is at {time_text(entry_ms)}, and only a later snapshot "
        "shows that none followed; if the source is a copy on which a server has run, it lacks the "
        "later writes of the original"
    )


def _too_early(history: History, index: int, requested_ms: int) -> Shortfall:
    first = time_text(_time_of(history, index + 1))
    return Shortfall(
        f"the requested time is before the first write in the log, at {first}"
        + ("" if index else ", so the result would be empty"),
        remedy_for_seconds(requested_ms) or "check the date, and its UTC offset",
    )


def _unconfirmed(count: int) -> Shortfall:
    return Shortfall(
        "writes from before the requested time are left out, since this node did not know its "
        f"last {'entry' if count == 1 else f'{count} entries'} to be committed",
        "pass the data directory of the last leader as --source-dir, or add "
        "--include-unconfirmed, which can restore writes that the cluster has discarded",
    )


def _too_late(
    history: History, reached_ms: int, requested_ms: int, options: RestoreOptions
) -> Shortfall:
    end = f"the source ends at {time_text(reached_ms) if reached_ms else 'an unknown time'}"
    if requested_ms > options.now_ms:
        return Shortfall(
            f"the requested time is in the future, and {end}",
            "check the time, its unit and this machine's clock",
        )
    if history.problems:
        cause = f"a file is unusable ({history.problems[-1]})"
    elif options.archive is None:
        cause = f"{_IDLE_OR_OLD} and no archive was given"
    else:
        cause = (
            f"{_IDLE_OR_OLD} and an archive gets a file only when the server removes it from its "
            "data directory"
        )
    return Shortfall(
        f"{end}, before the requested time, so later writes may be missing: {cause}",
        "if the source is a copy, give the server's own data directory, or a newer copy, as "
        "--source-dir; if the server took no later write, nothing is missing",
    )
