"""What differs between Linux and macOS."""

from __future__ import annotations

import errno
import fcntl
import os
import time

# The monotonic clock of macOS counts a suspend, too.
_STEADY_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def steady_ms() -> int:
    """Return the ms of a clock that is never set, and that runs on during a suspend."""
    return time.clock_gettime_ns(_STEADY_CLOCK) // 1_000_000


def sync_to_disk(descriptor: int, *, is_directory: bool = False) -> None:
    """Return when a file's content, or a directory's names, would survive a power cut."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        # The fsync of macOS leaves the data in the cache of the drive, so it is no fallback.
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno in {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL}:
                error.strerror = "this file system lacks F_FULLFSYNC; use a local APFS volume"
            raise
    elif hasattr(os, "fdatasync") and not is_directory:
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)
