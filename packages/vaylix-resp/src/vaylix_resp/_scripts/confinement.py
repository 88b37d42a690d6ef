"""What the worker gives up before it runs a script, in case one breaks out of Lua."""

from __future__ import annotations

import ctypes
import os
import resource
import struct
import sys
from contextlib import suppress
from typing import Final

# macOS has no seccomp, and may not enforce the limit of the address space.
CAN_CONFINE: Final = sys.platform == "linux"
ADDRESS_SPACE_BYTES: Final = 1024**3
_NOBODY: Final = 65534

# For each machine its AUDIT_ARCH, and the numbers of: read, write, mmap, munmap, mremap, brk,
# madvise, rt_sigreturn, futex, setitimer, clock_gettime, getrandom, exit_group.
_SYSTEM_CALLS: Final = {
    "x86_64": (0xC000003E, (0, 1, 9, 11, 25, 12, 28, 15, 202, 38, 228, 318, 231)),
    "aarch64": (0xC00000B7, (63, 64, 222, 215, 216, 214, 233, 139, 98, 103, 113, 278, 94)),
}
_PR_SET_DUMPABLE, _PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER = 4, 22, 38, 2
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _FAIL_WITH_EPERM = 0x7FFF0000, 0x00050001


def confine() -> bool:
    """Limit this process for good; return whether its system calls are filtered, too.

    Nothing can be imported afterwards.
    """
    if os.geteuid() == 0:
        # Root could raise the limits again. A container may lack the user or the capability.
        with suppress(OSError):
            os.setgroups([])
            os.setgid(_NOBODY)
            os.setuid(_NOBODY)
    for kind, limit in (
        (resource.RLIMIT_AS, ADDRESS_SPACE_BYTES),
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_FSIZE, 0),
        (resource.RLIMIT_NOFILE, 0),
        (resource.RLIMIT_NPROC, 0),
    ):
        # It fails if the limit is lower already.
        with suppress(ValueError):
            resource.setrlimit(kind, (limit, limit))
    return _filter_system_calls()


def _filter_system_calls() -> bool:
    known = _SYSTEM_CALLS.get(os.uname().machine)
    if known is None or not CAN_CONFINE or sys.maxsize < 2**32:
        return False
    architecture, allowed = known
    # Each instruction: operation, instructions to skip if true and if false, operand.
    program = [
        (_LOAD, 0, 0, 4),  # seccomp_data.arch
        (_JUMP_IF_EQUAL, 0, len(allowed) + 1, architecture),
        (_LOAD, 0, 0, 0),  # seccomp_data.nr
        *((_JUMP_IF_EQUAL, len(allowed) - at, 0, number) for at, number in enumerate(allowed)),
        (_RETURN, 0, 0, _FAIL_WITH_EPERM),
        (_RETURN, 0, 0, _ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(code)))
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)
    prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    return bool(prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(header), 0, 0) == 0)
