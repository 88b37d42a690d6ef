"""Do what the README tells a newcomer: start the server with nox, talk to it, stop it.

    python scripts/try_serve.py

Then a second server starts beside the first, which must take no time and not disturb it. Each gets
a free port and a temporary directory; everything else is as printed.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parent.parent
# What installing and compiling may take on a slow machine, in seconds.
TIMEOUT_SECONDS = 900
# A few seconds on a quiet machine.
SECOND_START_SECONDS = 20
SESSION = """set greeting "hello world"
get greeting
set visits 1
incr visits
exit
"""
ANSWERS = ["OK", "hello world", "OK", "2"]


def main() -> None:
    """Exit with 0 if all went as the README says."""
    with serving() as first:
        talk(*first)
        started = time.monotonic()
        with serving() as second:
            seconds = time.monotonic() - started
            talk(*second)
        talk(*first)
    if seconds > SECOND_START_SECONDS:
        raise SystemExit(f"the second start took {seconds:.0f} s")


@contextmanager
def serving() -> Iterator[tuple[str, str]]:
    """Start a server; yield the client that its start names, and the port."""
    with tempfile.TemporaryDirectory() as directory:
        flags = ("--port", "0", "--data-dir", f"{directory}/default.vaylix")
        server = subprocess.Popen(
            [sys.executable, "noxfile.py", "-s", "serve", "--", *flags],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        watchdog = threading.Timer(TIMEOUT_SECONDS, server.kill)
        watchdog.start()
        try:
            yield wait_until_it_listens(server)
        finally:
            os.killpg(server.pid, signal.SIGINT)
            rest, _ = server.communicate()
            watchdog.cancel()
            sys.stdout.write(rest)


def wait_until_it_listens(server: subprocess.Popen[str]) -> tuple[str, str]:
    """Return the command of the client, and the port."""
    assert server.stdout is not None
    client = ""
    for line in server.stdout:
        sys.stdout.write(line)
        if found := re.search(r"another terminal:\s+(\S+)", line):
            client = found[1]
        if found := re.search(r"listening on \S+:(\d+)", line):
            return client, found[1]
    raise SystemExit("the server did not start")


def talk(client: str, port: str) -> None:
    """Say what the README says, and compare the answers."""
    finished = subprocess.run(
        [client, "--port", port],
        cwd=ROOT,
        input=SESSION,
        capture_output=True,
        text=True,
        check=True,
    )
    answers = [line for line in finished.stdout.splitlines() if line and line[0] != "["]
    # The login is answered first.
    if answers != ["OK", *ANSWERS]:
        raise SystemExit(f"the client answered {answers}, not {ANSWERS}")


if __name__ == "__main__":
    main()
