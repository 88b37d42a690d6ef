"""The `vaylix` command as a process of its own, and what it leaves behind."""

import os
import stat
import subprocess
import sys
import time
from pathlib import Path

from support.tool_runs import Ended

FORMAT_3 = Path(__file__).resolve().parents[2] / "packages/vaylix-storage/tests/data/format3"
WAIT_SECONDS = 60


def vaylix(*words, cwd=None, **variables):
    """Run the command to its end; of the variables of Vaylix it gets only those given."""
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("VAYLIX_")}
    done = subprocess.run(
        [sys.executable, "-m", "vaylix_server", *map(str, words)],
        cwd=cwd,
        env=inherited | {name: str(value) for name, value in variables.items()},
        capture_output=True,
        text=True,
        check=False,
        timeout=WAIT_SECONDS,
    )
    return Ended(done.returncode, done.stdout, done.stderr)


def failure(ended):
    """Return the one line of a command that has failed."""
    assert (ended.code, ended.err.count("\n")) == (1, 1), ended
    return ended.err


def refusal(data, *flags):
    """Start a server that must not start; return its one line."""
    return failure(vaylix(f"--data-dir={data}", *flags, VAYLIX_PORT=0))


def tree(directory):
    """Return mode and content of every file below `directory`."""
    return {
        str(path.relative_to(directory)): (
            stat.S_IMODE(path.stat().st_mode),
            path.read_bytes() if path.is_file() else b"",
        )
        for path in sorted(directory.rglob("*"))
    }


def eventually(probe):
    """Return what `probe` returns, as soon as that is true."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (found := probe()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return found


def logged(server, text):
    """Wait for a line of the log that holds `text`, and return it."""
    return eventually(lambda: [line for line in server.lines if text in line])[0]
