"""Reading the history of a directory under its lock, and the window that can be restored.

A log entry is *committed* once no change of the leader can undo it; without a cluster, every synced
entry is.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage.errors import (
    CorruptionError,
    FileSystemError,
)
from vaylix_storage.offline._consistent_view import ConsistentViewVfs
from vaylix_storage.offline._read_only import MeteredVfs
from vaylix_storage.offline.pitr.history import History, Interval, read_history
from vaylix_storage.offline.progress import Progress, no_progress
from vaylix_storage.offline.verify import bytes_to_read, reading

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.keys._key_providers import KeyProvider

_ATTEMPTS_MAX: Final = 5
COPY_REMEDY: Final = (
    "take a consistent copy with `vaylix storage copy`, and use that; only "
    "`vaylix pitr inspect --live` can read it as it is"
)


class Window(Interval, frozen=True, kw_only=True):
    """The log entries to which a directory can be restored.

    These are the entries from `earliest` to `latest`, and those of the intervals in `earlier`,
    between which the log has gaps. Times are the timestamps of the entries; index 0 has time 0.
    `latest` is the last entry that is known to be committed, and `unconfirmed` is the number of
    durable entries after it.
    """

    earlier: tuple[Interval, ...]
    unconfirmed: int

    def __str__(self) -> str:
        parts = [*((part.earliest, part.latest) for part in self.earlier)]
        parts.append((self.earliest, self.latest))
        return ", ".join(f"{a} to {b}" if a < b else f"{a}" for a, b in parts)


def window_of(history: History) -> Window | None:
    """Return the committed entries to which `history`, a result of `inspect`, can be restored.

    Return None if there is no such point.
    """
    limit = history.committed_index
    intervals = history.intervals(limit)
    if not intervals:
        return None
    *earlier, last = intervals
    unconfirmed = history.last_index - limit
    return Window(**msgspec.structs.asdict(last), earlier=tuple(earlier), unconfirmed=unconfirmed)


def inspect(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    archive: Path | None = None,
    live: bool = False,
    progress: Progress = no_progress,
) -> History:
    """Return the snapshots and log entries of a data directory and of its `archive`.

    Pass the result to `window_of` to learn the restorable points. The call changes nothing, and
    raises subclasses of StorageError.

    With `live` another process may use the directory, and the newest entries may be missing.
    Snapshots that are damaged are listed in `History.problems`, and are not used.
    """
    attempts = _ATTEMPTS_MAX if live else 1
    while True:
        attempts -= 1
        try:
            with reading(path, vfs, COPY_REMEDY, live=live) as read_only:
                view = ConsistentViewVfs(path, read_only) if live else read_only
                return read_metered(path, view, provider, archive, progress, check_snapshots=True)
        except (CorruptionError, FileSystemError):
            # In use, a file may be renamed or removed between two calls.
            if not attempts:
                raise


def read_metered(
    path: Path,
    vfs: Vfs,
    provider: KeyProvider,
    archive: Path | None,
    progress: Progress,
    *,
    check_snapshots: bool,
    timestamp_ms: int | None = None,
) -> History:
    paths = [path]
    if archive is not None and vfs.exists(archive):
        paths += [archive / name for name in vfs.list_subdirectories(archive)]
    # The log of the directory is read twice.
    total = 2 * sum(bytes_to_read(part, vfs) for part in paths)
    metered = MeteredVfs(vfs, progress, "reading", total)
    history = read_history(
        path, vfs=metered, provider=provider, archive=archive, timestamp_ms=timestamp_ms
    )
    if check_snapshots:
        history.check_snapshots()
    metered.finish()
    return history
