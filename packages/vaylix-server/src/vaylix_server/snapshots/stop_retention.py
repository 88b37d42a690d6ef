"""Decides whether the snapshot of a stop is a regular one, after which history is removed.

Usually it is not, since two restarts would then replace both bases of a point-in-time recovery.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.settings import Settings
    from vaylix_storage.backend import Storage


def must_bound_size(settings: Settings, new_log_bytes: int) -> bool:
    """Return whether a stop must enforce the size limits on the log since a regular snapshot."""
    kept_bytes = settings.wal_retain_segments * settings.wal_segment_size_bytes
    if settings.wal_retain_bytes is not None:
        kept_bytes = min(kept_bytes, settings.wal_retain_bytes)
    return new_log_bytes > kept_bytes and (
        # The operator wants no earlier base.
        settings.snapshot_retain == 1
        # Nothing else may bound the log.
        or settings.snapshot_wal_bytes == 0
    )


def shortest_age_limit(settings: Settings) -> int | None:
    """Return the shortest age limit of the data directory in seconds, or None without one."""
    limits = [settings.wal_retain_seconds, settings.snapshot_retain_seconds]
    return min((limit for limit in limits if limit is not None), default=None)


def needs_newer_base(storage: Storage, age_limit: int, now_ms: int) -> bool:
    """Return whether an age limit in seconds asks for a regular snapshot; may read the log.

    Once the log since the last regular snapshot is that old, it needs a newer base to be removed.
    That snapshot is older still, so no recovery within the limit needs the base before it.
    A regular snapshot that has expired needs a successor, too.
    """
    if storage.is_base_expired is not None and storage.is_base_expired(now_ms):
        return True
    _, first_ms = storage.log_since_regular() if storage.log_since_regular else (0, 0)
    return 0 < first_ms <= now_ms - age_limit * 1000
