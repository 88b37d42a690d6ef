"""The parent of the job of `lock`: it ends the job's processes when the lock no longer covers them.

It is a process of its own, so that it acts even if the shell is killed or stopped. The job stays in
the shell's process group, where terminal and job control work as for any command. On Linux the
supervisor adopts orphans and finds all descendants, also daemons. Elsewhere it misses a process
whose parent has ended before the first signal.

The job gets SIGTERM when the lease ends, and SIGKILL a grace period later. The lock lasts so much
longer at the server. So a supervisor that was paused grants only what is left of that period.

It is run as a script, and imports only the standard library, so that it starts quickly:

    _supervisor.py CHANNEL CLOCK_ID VALID_UNTIL GRACE_SECONDS COMMAND...

The channel is a socket. The shell sends a `MESSAGE` for each renewal and for each signal that it
gets. The end of the channel means that the shell is gone.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import struct
import subprocess
import sys
import time
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final

assert sys.platform != "win32", "Windows has `_windows_job`"

# A signal to forward or 0, and until when the lease is valid; -inf once it is lost.
MESSAGE: Final = struct.Struct("=id")
FORWARDED: Final = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
# As in `_exit_codes`.
_LOCK_LOST: Final = 76
_NOT_EXECUTABLE: Final = 126
_NO_SUCH_COMMAND: Final = 127
# A terminal sends these to the whole process group, so the job may have them already.
_OF_KEYBOARD: Final = (signal.SIGINT, signal.SIGQUIT)
_OF_JOB_CONTROL: Final = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
_SAME_SIGNAL_SECONDS: Final = 0.5
_DELIVERY_SECONDS: Final = 0.05
# Once the shell is gone the lock is not renewed.
_ORPHAN_GRACE_SECONDS: Final = 1.0
# Timeouts do not count a suspend, so the clock is read this often.
_POLL_SECONDS: Final = 0.1
_IS_LINUX: Final = sys.platform == "linux"
_PS: Final = ("/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "stat=")
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


def adopt_orphans() -> None:
    """Become the parent of descendants whose own parent ends."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def descendants(root: int) -> set[int]:
    """Return the processes below `root` that have not ended."""
    children: dict[int, list[int]] = {}
    ended = set()
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            fields = (directory / "stat").read_bytes().rpartition(b")")[2].split()
            state, parent, *_ = fields
            children.setdefault(int(parent), []).append(int(directory.name))
            # A process whose main thread has ended looks like a zombie, but has other threads.
            if state == b"Z" and fields[17] == b"1":
                ended.add(int(directory.name))
    if not children:
        # macOS has no /proc. If `ps` fails, too, the job itself must still be ended.
        with suppress(OSError, subprocess.CalledProcessError):
            for line in subprocess.check_output(_PS).splitlines():  # noqa: S603
                child, parent, state = line.split()
                if not state.startswith(b"Z"):
                    children.setdefault(int(parent), []).append(int(child))
    found = children.pop(root, [])
    for pid in found:
        found.extend(children.pop(pid, ()))
    return set(found) - ended


def send_signal(pids: set[int], number: int) -> set[int]:
    """Send a signal; return the processes that exist and accept one from us."""
    reached = set()
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
            reached.add(pid)
    return reached


def _prctl(option: int, value: int) -> None:
    if _IS_LINUX:
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


class _Supervisor:
    def __init__(self, channel: int, clock_id: int, valid_until: float, grace: float) -> None:
        self._channel: int | None = channel
        self._clock_id = clock_id
        self._valid_until = valid_until
        self._grace_seconds = grace
        self._kill_at = valid_until + grace
        self._job = 0
        self._exit_code: int | None = None
        self._received_at: dict[int, float] = {}
        self._wakeup, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        os.set_inheritable(channel, False)  # noqa: FBT003 - positional in the standard library

    def run(self, command: list[str]) -> int:
        """Run the job until none of its processes is left; return the exit code."""
        adopt_orphans()
        for number in (*FORWARDED, signal.SIGCHLD):
            # What is ignored, as under nohup, stays so for the job.
            if number == signal.SIGCHLD or signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)
        self._received_at.clear()
        if not self._is_covered():
            return _LOCK_LOST
        # Ctrl-Z stops the whole process group, but not the descendants that have left it.
        inherited = {number: signal.signal(number, signal.SIG_IGN) for number in _OF_JOB_CONTROL}

        def prepare_job() -> None:
            for number, action in inherited.items():
                signal.signal(number, action)
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)

        try:
            # Kept until the end: its finalizer would reap the job.
            job = subprocess.Popen(  # noqa: S603 - the user's own command
                command,
                close_fds=False,
                preexec_fn=prepare_job,  # noqa: PLW1509 - no threads
            )
        except OSError as error:
            with suppress(OSError):
                os.write(
                    2, f"vaylix-client: cannot run {command[0]!r}: {error.strerror}\n".encode()
                )
            return _NO_SUCH_COMMAND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE
        self._job = job.pid
        while self._exit_code is None and self._channel is not None and self._is_covered():
            self._poll()
        exit_code = _LOCK_LOST if self._exit_code is None else self._exit_code
        self._end_all()
        return exit_code

    def _now(self) -> float:
        return time.clock_gettime(self._clock_id)

    def _is_covered(self) -> bool:
        if self._now() >= self._valid_until:
            # If this process was paused or slow to start, a renewal may be waiting in the channel.
            self._poll(0)
        return self._now() < self._valid_until

    def _on_signal(self, number: int, _frame: object) -> None:
        self._received_at[number] = self._now()

    def _poll(self, seconds: float = _POLL_SECONDS) -> None:
        sources = [self._wakeup] if self._channel is None else [self._wakeup, self._channel]
        for source in select.select(sources, [], [], seconds)[0]:
            data = os.read(source, 4096 * MESSAGE.size)
            if source != self._wakeup:
                self._on_messages(data)
        with suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._job:
                    code = os.waitstatus_to_exitcode(ended[1])
                    self._exit_code = code if code >= 0 else 128 - code

    def _on_messages(self, data: bytes) -> None:
        if not data:
            self._channel = None
            self._kill_at = min(self._now() + _ORPHAN_GRACE_SECONDS, self._kill_at)
        for number, valid_until in MESSAGE.iter_unpack(data):
            if number and not self._job:
                # The signal would end the job before that has a handler, so the job is not started.
                sys.exit(128 + number)
            self._valid_until = valid_until
            self._kill_at = max(self._kill_at, valid_until + self._grace_seconds)
            if number and self._exit_code is None and not self._job_has(number):
                send_signal({self._job}, number)

    def _job_has(self, number: int) -> bool:
        """Whether the signal that the shell got went to its whole process group."""
        if number not in _OF_KEYBOARD or os.getpgid(self._job) != os.getpgrp():
            return False
        time.sleep(_DELIVERY_SECONDS)
        return self._now() - self._received_at.get(number, -inf) < _SAME_SIGNAL_SECONDS

    def _processes(self) -> set[int]:
        return descendants(os.getpid()) | ({self._job} if self._exit_code is None else set())

    def _end_all(self) -> None:
        grace_end = self._now() + self._grace_seconds
        # The end of a lease is noticed up to one poll late, which is no pause.
        is_late = self._now() >= self._kill_at + _POLL_SECONDS
        left = send_signal(self._processes(), signal.SIGKILL if is_late else signal.SIGTERM)
        send_signal(left, signal.SIGCONT)
        while left:
            self._poll()
            is_late = self._now() >= min(grace_end, self._kill_at)
            orphans = set() if _IS_LINUX else left
            left = send_signal(self._processes() | orphans, signal.SIGKILL if is_late else 0)


if __name__ == "__main__":
    _channel, _clock_id, _valid_until, _grace, *_command = sys.argv[1:]
    _supervisor = _Supervisor(int(_channel), int(_clock_id), float(_valid_until), float(_grace))
    sys.exit(_supervisor.run(_command))
