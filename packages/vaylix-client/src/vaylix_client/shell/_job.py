"""The shell's side of a job that runs under a lock; `_supervisor` is the other."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from vaylix_client._locks.lock_clock import CLOCK_ID
from vaylix_client.shell import _supervisor

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

assert sys.platform != "win32", "Windows has `_windows_job`"

_POLL_SECONDS: Final = 0.05


def run_job(
    command: Sequence[str],
    environment: Mapping[str, str],
    valid_until: Callable[[], float],
    grace_seconds: float,
) -> int:
    """Run a command until `valid_until()` on the clock of locks, and return its exit code.

    No process of it is left then. Signals go to the job meanwhile. For the main thread only.
    """
    ours, theirs = socket.socketpair()

    def send(number: int, _frame: object = None) -> None:
        with suppress(OSError):
            ours.send(_supervisor.MESSAGE.pack(number, valid_until()), socket.MSG_DONTWAIT)

    with ours, theirs, ExitStack() as handlers:
        for number in _supervisor.FORWARDED:
            if signal.getsignal(number) is not signal.SIG_IGN:
                handlers.callback(signal.signal, number, signal.signal(number, send))
        # Children from before an exec of the shell are none of the job's.
        others = _supervisor.descendants(os.getpid())
        _supervisor.adopt_orphans()
        known = valid_until()
        supervisor = _start(theirs, known, grace_seconds, command, environment)
        theirs.close()
        while not select.select([ours], [], [], _POLL_SECONDS)[0]:
            if (latest := valid_until()) != known:
                known = latest
                send(0)
        exit_code = supervisor.wait()
        if exit_code >= 0:
            return exit_code
        # The supervisor was killed, and its orphans are ours.
        while _supervisor.send_signal(
            _supervisor.descendants(os.getpid()) - others, signal.SIGKILL
        ):
            select.select([], [], [], _POLL_SECONDS)
        return 128 - exit_code


def _start(
    channel: socket.socket,
    valid_until: float,
    grace_seconds: float,
    command: Sequence[str],
    environment: Mapping[str, str],
) -> subprocess.Popen[bytes]:
    settings = (channel.fileno(), CLOCK_ID, valid_until, grace_seconds)
    channel.set_inheritable(True)
    # The supervisor unblocks them when it has its handlers.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _supervisor.FORWARDED)
    try:
        return subprocess.Popen(  # noqa: S603 - the user's own command
            [sys.executable, "-I", "-S", _supervisor.__file__, *map(str, settings), *command],
            env=environment,
            # The job gets the descriptors that the shell was given.
            close_fds=False,
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
