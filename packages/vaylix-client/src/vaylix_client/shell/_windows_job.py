"""The job of `lock` on Windows, in a job object instead of under a supervisor.

All descendants stay in the job object. Windows kills them when the shell ends, however it ends.
"""

from __future__ import annotations

import ctypes
import signal
import struct
import subprocess
import sys
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from vaylix_client._locks import lock_clock
from vaylix_client.shell._exit_codes import LOCK_LOST

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

assert sys.platform == "win32"

_KERNEL: Final = ctypes.WinDLL("kernel32", use_last_error=True)
_POLL_SECONDS: Final = 0.05
_NOT_EXECUTABLE, _NO_SUCH_COMMAND = 126, 127
_CREATE_SUSPENDED, _KILL_ON_JOB_CLOSE = 0x4, 0x2000
# JOBOBJECT_EXTENDED_LIMIT_INFORMATION with only `LimitFlags`, and its information class.
_LIMITS, _LIMITS_CLASS = struct.Struct("16xI124x" if sys.maxsize > 2**32 else "16xI92x"), 9
# JOBOBJECT_BASIC_ACCOUNTING_INFORMATION with only `ActiveProcesses`, and its information class.
_ACTIVE, _ACTIVE_CLASS = struct.Struct("40xI4x"), 1


def run_job(
    command: Sequence[str],
    environment: Mapping[str, str],
    valid_until: Callable[[], float],
    _grace_seconds: float,
) -> int:
    """Do as `_job.run_job`, without a grace period: Windows has no SIGTERM."""
    with ExitStack() as stack:
        # The console sends these to the job, too, which keeps the lock until it ends.
        for number in (signal.SIGINT, signal.SIGBREAK):
            stack.callback(signal.signal, number, signal.signal(number, lambda *_: None))
        if lock_clock.now() >= valid_until():
            return LOCK_LOST
        try:
            process = _start(command, environment, stack)
        except OSError as error:
            sys.stderr.write(f"vaylix-client: cannot run {command[0]!r}: {error.strerror}\n")
            return _NO_SUCH_COMMAND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE
        while (exit_code := process.poll()) is None and lock_clock.now() < valid_until():
            time.sleep(_POLL_SECONDS)
        return LOCK_LOST if exit_code is None else exit_code


def _start(
    command: Sequence[str], environment: Mapping[str, str], stack: ExitStack
) -> subprocess.Popen[bytes]:
    job = ctypes.c_void_p(_call("CreateJobObjectW", None, None))
    stack.callback(_end_all, job)
    limits = _LIMITS.pack(_KILL_ON_JOB_CLOSE)
    _call("SetInformationJobObject", job, _LIMITS_CLASS, limits, len(limits))
    # Suspended, so that it starts no process outside the job object.
    process = subprocess.Popen(command, env=environment, creationflags=_CREATE_SUSPENDED)  # noqa: S603
    stack.callback(stack.enter_context(process).kill)
    handle = ctypes.c_void_p(process._handle)  # type: ignore[attr-defined]  # noqa: SLF001
    _call("AssignProcessToJobObject", job, handle)
    if status := ctypes.windll.ntdll.NtResumeProcess(handle):
        raise ctypes.WinError(ctypes.windll.ntdll.RtlNtStatusToDosError(status))
    return process


def _end_all(job: ctypes.c_void_p) -> None:
    _call("TerminateJobObject", job, LOCK_LOST)
    counts = ctypes.create_string_buffer(_ACTIVE.size)
    while True:
        _call("QueryInformationJobObject", job, _ACTIVE_CLASS, counts, len(counts), None)
        if _ACTIVE.unpack(counts) == (0,):
            break
        time.sleep(_POLL_SECONDS)
    _call("CloseHandle", job)


def _call(function: str, *arguments: object) -> int:
    # A handle has 32 significant bits, so it fits the default result type.
    if not (result := _KERNEL[function](*arguments)):
        raise ctypes.WinError(ctypes.get_last_error())
    return int(result)
