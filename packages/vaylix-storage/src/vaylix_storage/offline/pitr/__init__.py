"""Restoring a directory as it was at a point in time, as the beginning of a new history.

The target gets the newest snapshot at or below the point and the entries after it, up to the point
and no further. Nothing is applied: the state that a node builds from these is the state of that
time, users and roles included. Ids, timeline and keys are fresh, so that no peer and no archive of
the old history can be mistaken for part of the new one.

The target is built under a staging name, opened and read back, and only then gets its name
(`_restored_target`). The source is not changed, and is locked against writers all the while.
"""

from vaylix_storage.offline.pitr._inspection import Window, inspect, window_of
from vaylix_storage.offline.pitr._options import (
    Point,
    RestoreOptions,
    RestoreResult,
    cut_store_batch,
)
from vaylix_storage.offline.pitr._restore import restore

__all__ = [
    "Point",
    "RestoreOptions",
    "RestoreResult",
    "Window",
    "cut_store_batch",
    "inspect",
    "restore",
    "window_of",
]
