"""Removes from Python what IMITATE=macos or IMITATE=windows lacks. For the PYTHONPATH of a process.

`sys.platform` stays, since the standard library would then call what Linux lacks.
"""

import asyncio
import errno
import fcntl
import os
import select
import signal
import socket
import sys
import time


def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc"):
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


sys.addaudithook(hide_proc)
socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
del os.fdatasync, select.POLLRDHUP, time.CLOCK_BOOTTIME
del socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT, socket.SO_PEERCRED

if os.environ["IMITATE"] == "macos":
    # The name exists there, but `getsockopt` fails with ENOPROTOOPT.
    socket.SO_ACCEPTCONN = 0x7FFF
    fcntl.F_FULLFSYNC = fcntl.F_GETFD
else:
    del signal.SIGHUP, signal.SIGKILL, signal.SIGQUIT, signal.SIGUSR1, signal.pthread_sigmask
    del select.poll, socket.AF_UNIX, socket.MSG_DONTWAIT, time.clock_gettime, time.CLOCK_MONOTONIC
    del os.geteuid, os.O_DIRECTORY, os.O_NONBLOCK
    del asyncio.SelectorEventLoop.add_signal_handler
    del asyncio.SelectorEventLoop.create_unix_connection
    # For the event loop: the default family would be AF_UNIX.
    socket.socketpair.__defaults__ = (socket.AddressFamily.AF_UNIX, socket.SOCK_STREAM, 0)
