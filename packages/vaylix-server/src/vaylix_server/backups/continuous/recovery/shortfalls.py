"""Signs that the newest state of a backup lacks writes of its servers. Reads no clock.

Servers that are lost leave no final upload, and the writes of their last seconds are missing. That
is the ordinary case, and no shortfall. A backup that failed while its servers went on looks the
same, so only its age can raise a doubt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.names import is_cluster
from vaylix_server.backups.continuous.recovery.choice import Lifetime

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.recovery.restore import Restored


# Most recoveries begin within a day of the loss.
_RECOVERY_MS: Final = 86_400_000
# Log time can be behind a node's wall clock for five minutes.
_UPLOAD_LAG_MS: Final = 600_000
# A member notices within this time that it has lost its majority.
_LEADERLESS_MS: Final = 60_000
_FROM_DIRECTORY: Final = (
    "if a node or its data directory is left, let the node upload and repeat the command, or "
    "recover from that directory"
)


class Shortfall(NamedTuple):
    """Why a result may not be the requested state, and what to do about it."""

    reason: str
    remedy: str


DIVERGED: Final = Shortfall(
    "the node of this chain had diverged; the data may be wrong",
    "leave out --chain to use the snapshot of another node, or to learn the last time that has one",
)


def newest_shortfall(restored: Restored, chain: str | None, now_ms: int) -> Shortfall | None:
    """Return the clearest sign that the newest state lacks writes."""
    database = restored.database.only(chain).serving(None)
    return (
        _later_base(restored, chain)
        or _upload_lag(restored, database)
        or _old_end(restored, database, now_ms)
    )


def _later_base(restored: Restored, chain: str | None) -> Shortfall | None:
    # A single server can go back, and an abandoned chain then has more entries, but older ones.
    since_ms = 0 if is_cluster(restored.database.name) else restored.time_ms
    index = restored.machine.last_applied
    bases = (base for base in restored.database.listed_bases if chain in {None, base.chain})
    later = [base.time_ms for base in bases if base.last_index > index and base.time_ms >= since_ms]
    if not later:
        return None
    return Shortfall(
        f"later writes are missing: the store has a newer snapshot, of {time_text(max(later))}, "
        "but the log file that a restore of it needs was not uploaded or is lost",
        _FROM_DIRECTORY,
    )


def _upload_lag(restored: Restored, database: Database) -> Shortfall | None:
    # The earliest, since the clock of a single member may be ahead.
    uploaded_ms = min(
        (
            head.created_at_ms
            for name, head in database.heads.items()
            if database.chains[name].last_piece.last_index == restored.machine.last_applied
        ),
        default=0,
    )
    if uploaded_ms - restored.time_ms < _UPLOAD_LAG_MS:
        return None
    return Shortfall(
        f"later writes may be missing: at {time_text(uploaded_ms)} the node still uploaded much "
        "older ones, so it was catching up with a failed or slow store, or with its cluster",
        _FROM_DIRECTORY,
    )


def _old_end(restored: Restored, database: Database, now_ms: int) -> Shortfall | None:
    if not database.heads:
        return None
    life = Lifetime(database)
    if _ends_with_stop(life) or now_ms - life.uploaded_ms < _RECOVERY_MS:
        return None
    if_lost = "if the servers were lost at that time, the backup has no newer state"
    # `--to-time` needs a complete millisecond, which that of the last entries may not be.
    if database.route_to(restored.time_ms, restored.machine.last_applied) is not None:
        if_lost += f", so pass --to-time {time_text(restored.time_ms)}"
    return Shortfall(
        f"later writes may be missing: the last upload, at {time_text(life.uploaded_ms)}, is over "
        "a day old and was not that of a stop, so the backup may have failed while the servers ran",
        f"{_FROM_DIRECTORY}; {if_lost}",
    )


def _ends_with_stop(life: Lifetime) -> bool:
    """Return whether a node has stopped around the last upload.

    One node is enough, since a member that has lost its majority uploads nothing at its stop.
    """
    heads = life.database.heads.values()
    since_ms = life.uploaded_ms - max(head.next_within_ms for head in heads) - _LEADERLESS_MS
    return any(not head.next_within_ms and head.created_at_ms >= since_ms for head in heads)
