"""Look up the addresses of a host within a time limit.

The system's resolver has none: a name server that does not answer delays it for half a minute.
"""

from __future__ import annotations

import errno
import os
import socket
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_client._connection.wire import Address


def look_up(host: str, port: int, seconds: float) -> Sequence[Address]:
    """Return the addresses of `host`, at once if it is one itself.

    A lookup that takes longer than `seconds` ends in its own time, in a daemon thread. Raise
    `TimeoutError` then, and else the errors of `socket.getaddrinfo`.
    """
    try:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        return _look_up_name(host, port, seconds)


def _look_up_name(host: str, port: int, seconds: float) -> Sequence[Address]:
    # Not a `Future`, whose module is slow to load.
    found: list[Address] = []
    errors: list[Exception] = []
    has_ended = threading.Event()

    def ask() -> None:
        try:
            found.extend(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except Exception as error:  # noqa: BLE001 - the caller raises it
            errors.append(error)
        has_ended.set()

    try:
        threading.Thread(target=ask, name="vaylix-client-lookup", daemon=True).start()
    except RuntimeError as error:
        # The system has no thread left.
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error
    if not has_ended.wait(seconds):
        raise TimeoutError
    if errors:
        raise errors.pop()
    return found
