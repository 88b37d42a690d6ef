"""What differs between Linux, macOS and Windows."""

from __future__ import annotations

import errno
import os
import select
import signal
import socket
import sys
import time
from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

if sys.platform != "win32":
    import fcntl

_IS_WINDOWS: Final = sys.platform == "win32"
_SLICE_SECONDS: Final = 0.2
TERMINATION_SIGNALS: Final[tuple[int, ...]] = tuple(
    getattr(signal, name) for name in ("SIGHUP", "SIGTERM", "SIGBREAK") if hasattr(signal, name)
)


def unix_family() -> int:
    """Return AF_UNIX. Raise `OSError` where Python has none."""
    if not hasattr(socket, "AF_UNIX"):
        raise OSError(errno.EAFNOSUPPORT, "this system has no Unix sockets; use host and port")
    return int(socket.AF_UNIX)


def wait_slices(seconds: float | None) -> Iterator[float | None]:
    """Yield timeouts that add up to `seconds`. Windows handles Ctrl-C only between two waits."""
    if not _IS_WINDOWS:
        yield seconds
        return
    deadline = inf if seconds is None else time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > _SLICE_SECONDS:
        yield _SLICE_SECONDS
    yield max(0.0, left)


def is_ready(descriptor: int, seconds: float | None, *, is_writing: bool) -> bool:
    """Wait until a socket has input or, with `is_writing`, takes output; false after `seconds`."""
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()
        poll.register(descriptor, select.POLLIN | (select.POLLOUT if is_writing else 0))
        return bool(poll.poll(None if seconds is None else seconds * 1000))
    # Windows and eventlet lack `poll`. Their `select` is not limited to descriptors below 1024.
    writers = [descriptor] if is_writing else []
    return any(any(select.select([descriptor], writers, [], s)) for s in wait_slices(seconds))


def wait_for_closed_pipe(output: int, cancel: int) -> bool:
    """Return true once a pipe has no reader; false once `cancel` is readable, or without `poll`."""
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()
        poll.register(output, select.POLLERR)
        poll.register(cancel, select.POLLIN)
        return cancel not in dict(poll.poll())
    return False


def sync_file(descriptor: int) -> None:
    """Write a file to the disk."""
    os.fsync(descriptor)
    if sys.platform != "win32" and hasattr(fcntl, "F_FULLFSYNC"):
        # Only this empties the cache of the drive. A network share leaves that to its server.
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL}:
                raise


def sync_name(path: Path) -> None:
    """Write the name of a file to the disk. Windows opens no directory, so it syncs the file."""
    descriptor = os.open(path, os.O_RDWR) if _IS_WINDOWS else os.open(path.parent, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def error_text(number: int, given: str) -> str:
    """Return the system's text for an errno. On Windows `os.strerror` knows no socket errors."""
    return given if _IS_WINDOWS else os.strerror(number)
