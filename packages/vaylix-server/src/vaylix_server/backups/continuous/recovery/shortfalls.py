"""Signs that a backup lacks the last writes of its servers. Reads no file and no clock.

Servers that are lost leave no final upload, and the writes of their last seconds are missing. That
is the ordinary case, and no shortfall. A backup that failed while its servers went on looks the
same, so only its age can raise a doubt. The upload of a stop removes no doubt, since the backup may
have failed from the next start on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.names import is_cluster

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.catalog import Database


# For a slow upload, and for an idle cluster, whose times lag by two election timeouts.
# Not Final: tests lower it.
GRACE_MS = 10_000
# Most recoveries begin within a day of the loss.
_RECOVERY_MS: Final = 86_400_000
# Log time can be behind a node's wall clock for five minutes.
_UPLOAD_LAG_MS: Final = 600_000


def wait_ms(database: Database, now_ms: int) -> int:
    """Return how long an upload may take to come; 0 if all nodes have stopped or were overdue."""
    return max(
        (
            head.next_within_ms + GRACE_MS
            for head in database.serving(None).heads.values()
            if head.next_within_ms and now_ms < head.created_at_ms + head.next_within_ms + GRACE_MS
        ),
        default=0,
    )


def newest_shortfall(database: Database, chain: str | None, now_ms: int) -> str | None:
    """Return the clearest sign that the newest state lacks writes."""
    newest = database.only(chain).serving(None)
    return later_base(newest, chain) or _upload_lag(newest) or _old_end(newest, now_ms)


def later_base(newest: Database, chain: str | None) -> str | None:
    """Return the sign that a base with later entries lacks its piece, which may be under way."""
    # A single server can go back, and an abandoned chain then has more entries, but older ones.
    since_ms, index = 0 if is_cluster(newest.name) else newest.end_ms, newest.last_index
    bases = (base for base in newest.listed_bases if chain in {None, base.chain})
    later = [base.time_ms for base in bases if base.last_index > index and base.time_ms >= since_ms]
    if not later:
        return None
    return (
        f"later writes are missing: the store has a newer snapshot, of {time_text(max(later))}, "
        "but the log file that a restore of it needs was not uploaded or is lost"
    )


def _upload_lag(newest: Database) -> str | None:
    # The earliest, since the clock of a single member may be ahead.
    uploaded_ms = min(
        (
            head.created_at_ms
            for name, head in newest.heads.items()
            if newest.chains[name].last_piece.last_index == newest.last_index
        ),
        default=0,
    )
    if uploaded_ms - newest.end_ms < _UPLOAD_LAG_MS:
        return None
    return (
        f"later writes may be missing: at {time_text(uploaded_ms)} the node still uploaded much "
        "older ones, so it was catching up with a failed or slow store, or with its cluster"
    )


def _old_end(newest: Database, now_ms: int) -> str | None:
    uploaded_ms = max((head.created_at_ms for head in newest.heads.values()), default=newest.end_ms)
    if now_ms - uploaded_ms < _RECOVERY_MS:
        return None
    return (
        f"later writes may be missing: the last upload, at {time_text(uploaded_ms)}, is over a day "
        "old, so the backup may have failed while the servers ran"
    )
