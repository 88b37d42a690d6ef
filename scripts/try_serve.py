"""Do what the README tells a newcomer: start the server with nox, talk to it, stop it.

    python scripts/try_serve.py

If the first start announces a slower build, the full one must follow by itself. Then a second
server starts beside the first: at once, on the full build, and without disturbing the first. Each
gets a free port and a temporary directory; everything else is as printed.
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
from typing import IO, TYPE_CHECKING, NamedTuple

from installation import can_compile
from workspace import drop_user_settings

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).resolve().parent.parent
# What installing and compiling may take on a slow machine, in seconds.
TIMEOUT_SECONDS = 900
SESSION = """set greeting "hello world"
get greeting
set visits 1
incr visits
exit
"""
ANSWERS = ["OK", "hello world", "OK", "2"]


class Start(NamedTuple):
    """A server that listens."""

    # What was printed until then, and the stream of what follows.
    printed: str
    output: IO[str]
    seconds: float


def main() -> None:
    """Exit with 0 if all went as the README says."""
    drop_user_settings()
    with serving() as first:
        talk(first)
        if "slower build" in first.printed:
            if "(compiled)" in first.printed:
                raise SystemExit("the full build was announced as a slower one")
            printed, outcome = first.printed, "The full build (is ready|failed)"
            # With a warm cache of compilations, the build may be over before the server listens.
            if not re.search(outcome, printed):
                printed = read_until(first.output, outcome)
            if "The full build failed" in printed:
                raise SystemExit("the full build failed")
        elif can_compile() and "(compiled)" not in first.printed:
            raise SystemExit("the first start did not announce its slower build")
        with serving() as second:
            talk(second)
        talk(first)
    print(f"the first start took {first.seconds:.0f} s, the second {second.seconds:.0f} s")
    if can_compile() and "(compiled)" not in second.printed:
        raise SystemExit("the second start did not use the full build")
    if "Installing" in second.printed:
        raise SystemExit("the second start installed again")


@contextmanager
def serving() -> Iterator[Start]:
    """Start a server, and stop it as Ctrl-C does."""
    started = time.monotonic()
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
        watchdog = threading.Timer(TIMEOUT_SECONDS, os.killpg, (server.pid, signal.SIGKILL))
        watchdog.start()
        try:
            assert server.stdout is not None
            printed = read_until(server.stdout, "listening on")
            yield Start(printed, server.stdout, time.monotonic() - started)
        finally:
            os.killpg(server.pid, signal.SIGINT)
            rest, _ = server.communicate()
            watchdog.cancel()
            sys.stdout.write(rest)


def read_until(output: IO[str], pattern: str) -> str:
    """Show and return the lines up to the first that matches."""
    printed = ""
    for line in output:
        sys.stdout.write(line)
        printed += line
        if re.search(pattern, line):
            return printed
    raise SystemExit(f"the session ended without {pattern!r}")


def talk(start: Start) -> None:
    """Say what the README says, with the client that the start names, and compare the answers."""
    (client,) = re.findall(r"another terminal:\s+(\S+)", start.printed)
    (port,) = re.findall(r"listening on \S+:(\d+)", start.printed)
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
