"""A supervisor whose start takes longer than the lease that it was given."""

import signal
import socket
import subprocess
import sys
import time
from math import inf

import pytest

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no supervisor")


@pytest.mark.parametrize(
    ("messages", "code", "output"),
    [
        pytest.param([], 76, b"", id="no renewal"),
        pytest.param([(0, inf)], 0, b"ran\n", id="renewed"),
        pytest.param([(0, inf), (0, -inf)], 76, b"", id="renewed and lost"),
        pytest.param([(0, inf), (signal.SIGTERM, inf)], 143, b"", id="renewed and terminated"),
    ],
)
def test_the_job_starts_if_the_lease_was_renewed_meanwhile(messages, code, output):
    from vaylix_client.shell import _supervisor  # noqa: PLC0415 - not on Windows

    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.sendall(b"".join(_supervisor.MESSAGE.pack(*message) for message in messages))
        settings = map(str, (theirs.fileno(), time.CLOCK_MONOTONIC, time.monotonic(), 1))
        result = subprocess.run(
            [sys.executable, "-I", "-S", _supervisor.__file__, *settings, "echo", "ran"],
            pass_fds=[theirs.fileno()],
            capture_output=True,
            start_new_session=True,
            check=False,
        )
    assert (result.returncode, result.stdout, result.stderr) == (code, output, b"")
