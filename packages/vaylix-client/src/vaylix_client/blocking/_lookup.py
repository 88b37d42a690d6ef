"""Look up the addresses of a host within a time limit.

The system's resolver has none: a name server that does not answer delays it for half a minute.
"""

from __future__ import annotations

import errno
import os
import socket
import threading
from concurrent.futures import Future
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
    found: Future[Sequence[Address]] = Future()

    def ask() -> None:
        try:
            found.set_result(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except Exception as error:  # noqa: BLE001 - the caller raises it
            found.set_exception(error)

    try:
        threading.Thread(target=ask, name="vaylix-client-lookup", daemon=True).start()
    except RuntimeError as error:
        # The system has no thread left.
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from error
    return found.result(seconds)
