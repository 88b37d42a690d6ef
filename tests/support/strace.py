"""Tests that make system calls fail need `strace`, and the right to trace."""

import shutil
import subprocess

import pytest

# -D makes the tracer a grandchild, so that signals of the test go to the server. With the seccomp
# filter, only the traced calls stop it.
STRACE = ("strace", "-D", "-f", "-qq", "--seccomp-bpf")


def _works() -> bool:
    strace = shutil.which("strace")
    if strace is None:
        return False
    tried = subprocess.run(
        [strace, "-f", "-o", "/dev/null", "true"], capture_output=True, check=False
    )
    return tried.returncode == 0


needs_strace = pytest.mark.skipif(
    not _works(), reason="strace is not installed or not allowed to trace"
)
