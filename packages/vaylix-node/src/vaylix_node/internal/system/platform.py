"""The TCP options that differ between Linux and macOS."""

from __future__ import annotations

import errno
import socket
import sys
from math import ceil
from typing import Final

# From netinet/tcp.h of macOS: for how many seconds data is retransmitted.
_TCP_RXT_CONNDROPTIME: Final = 0x80


def set_option(sock: socket.socket, level: int, option: int, value: int) -> None:
    """Set an option of a connection. macOS refuses that after a reset, which a read reports."""
    try:
        sock.setsockopt(level, option, value)
    except OSError as error:
        if not (sys.platform == "darwin" and error.errno in {errno.EINVAL, errno.ECONNRESET}):
            raise


def enable_keepalive(sock: socket.socket, idle_seconds: int, interval_seconds: int) -> None:
    """Have the kernel probe a connection that is idle."""
    set_option(sock, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    set_option(sock, socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_seconds)
    if idle := getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None):
        set_option(sock, socket.IPPROTO_TCP, idle, idle_seconds)


def set_user_timeout(sock: socket.socket, timeout_ms: int, interval_seconds: int) -> None:
    """Close a connection whose data, or probes at this interval, stay unacknowledged so long."""
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        set_option(sock, socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)
    elif sys.platform == "darwin":
        seconds = ceil(timeout_ms / 1000)
        set_option(sock, socket.IPPROTO_TCP, _TCP_RXT_CONNDROPTIME, seconds)
        set_option(sock, socket.IPPROTO_TCP, socket.TCP_KEEPCNT, ceil(seconds / interval_seconds))
