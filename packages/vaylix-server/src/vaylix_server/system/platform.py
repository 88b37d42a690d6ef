"""What the server asks Linux and macOS in different ways."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import resource
import select
import socket
import struct
import sys
from contextlib import suppress
from functools import cache
from typing import Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
HAS_PEER_UID: Final = hasattr(socket, "SO_PEERCRED") or hasattr(_LIBC, "getpeereid")
# Linux: the bytes of a socket that are not sent yet; process, user and group of its peer.
_SIOCOUTQNSD: Final = 0x894B
_UCRED: Final = struct.Struct("3i")
# macOS: the bytes in the send buffer of a socket; `ri_phys_footprint` of `rusage_info_v0`.
_SO_NWRITE: Final = 0x1024
_FOOTPRINT: Final = struct.Struct("72xQ16x")
# Linux: room for the line of /proc/self/statm.
_STATM_BYTES: Final = 256


def resident_bytes() -> int:
    """Return the memory of this process; its peak, if the system tells nothing else."""
    if hasattr(_LIBC, "proc_pid_rusage"):
        usage = ctypes.create_string_buffer(_FOOTPRINT.size)
        _check(_LIBC.proc_pid_rusage(os.getpid(), 0, usage))
        return int(_FOOTPRINT.unpack(usage)[0])
    with suppress(OSError):
        pages = int(os.pread(_statm_descriptor(), _STATM_BYTES, 0).split()[1])
        return pages * resource.getpagesize()
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def is_listening(sock: socket.socket) -> bool:
    """Return false if the kernel knows that a socket does not listen; macOS does not tell."""
    try:
        return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    except OSError as error:
        return error.errno == errno.ENOPROTOOPT


def is_readable(sock: socket.socket) -> bool:
    """Return whether input waits, or a connection at a listening socket."""
    return _poll(sock, select.POLLIN)


def has_peer_finished(sock: socket.socket) -> bool:
    """Return whether the peer sends no more, even if earlier input is still unread."""
    return _poll(sock, getattr(select, "POLLRDHUP", select.POLLHUP))


def is_disconnected(sock: socket.socket) -> bool:
    """Return whether a connection is reset, or closed in both directions."""
    if hasattr(select, "POLLRDHUP"):
        return _poll(sock, select.POLLHUP)
    # macOS reports POLLHUP for a half-closed connection, too.
    try:
        sock.getpeername()
    except OSError:
        return True
    return False


def has_unsent_bytes(sock: socket.socket) -> bool:
    """Return whether the kernel holds output that a reset would drop. Raises OSError."""
    if sys.platform == "darwin":
        return bool(sock.getsockopt(socket.SOL_SOCKET, _SO_NWRITE))
    else:  # noqa: RET505 - mypy skips only a branch of another platform.
        return any(fcntl.ioctl(sock.fileno(), _SIOCOUTQNSD, bytes(4)))


def peer_uid(sock: socket.socket) -> int:
    """Return the user at the other end of a Unix socket, if `HAS_PEER_UID`. Raises OSError."""
    if hasattr(socket, "SO_PEERCRED"):
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
        return int(_UCRED.unpack(credentials)[1])
    uid, gid = ctypes.c_uint32(), ctypes.c_uint32()
    _check(_LIBC.getpeereid(sock.fileno(), ctypes.pointer(uid), ctypes.pointer(gid)))
    return uid.value


def _statm_descriptor() -> int:
    """Return a descriptor that stays open, so that a shortage of descriptors hides no growth."""
    descriptor, opened = _open_statm(os.getpid())
    with suppress(OSError):
        if os.path.samestat(os.fstat(descriptor), opened):
            return descriptor
    # An embedding program has closed the descriptor, and another file may have its number by now.
    _open_statm.cache_clear()
    return _open_statm(os.getpid())[0]


@cache
def _open_statm(_pid: int) -> tuple[int, os.stat_result]:
    # The cache is by process: after a fork, the inherited descriptor still describes the parent.
    descriptor = os.open("/proc/self/statm", os.O_RDONLY)
    return descriptor, os.fstat(descriptor)


def _poll(sock: socket.socket, event: int) -> bool:
    poll = select.poll()
    poll.register(sock.fileno(), event)
    return bool(poll.poll(0))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
