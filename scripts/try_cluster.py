"""Start a cluster with nox, kill its leader, and go on with the client that the start names.

A client that knows only one follower writes and reads, too, before and after that.

    python scripts/try_cluster.py

The cluster gets free ports and a temporary directory; everything else is as printed.
"""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

from workspace import drop_user_settings

ROOT = Path(__file__).resolve().parent.parent
# What installing and compiling may take on a slow machine, in seconds.
TIMEOUT_SECONDS = 900
START_SECONDS = 120


def main() -> None:
    """Exit with 0 if all went as printed."""
    drop_user_settings()
    with tempfile.TemporaryDirectory() as directory:
        flags = (f"--port={free_ports()}", f"--data-dir={directory}")
        session = subprocess.Popen(
            [sys.executable, "noxfile.py", "-s", "cluster", "--", *flags],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        watchdog = threading.Timer(TIMEOUT_SECONDS, os.killpg, (session.pid, signal.SIGKILL))
        watchdog.start()
        try:
            client, processes = read_start(session)
            wait_until_ready(client)
            expect(ask(client, "incr visits"), "1")
            leader = find_leader(client)
            single = client_of(client, next(name for name in processes if name != leader))
            wait_until_ready(single)
            expect(ask(single, "incr visits"), "2")
            os.kill(processes[leader], signal.SIGKILL)
            expect(ask(client, "incr visits"), "3")
            expect(ask(single, "incr visits"), "4")
            if find_leader(client) == leader:
                raise SystemExit(f"{leader} is dead, and still said to lead")
        finally:
            # As Ctrl-C does it.
            os.killpg(session.pid, signal.SIGINT)
            rest, _ = session.communicate()
            watchdog.cancel()
            sys.stdout.write(rest)


def free_ports() -> int:
    """Return the first of three ports in a row that nobody listens on."""
    while True:
        with ExitStack() as opened, socket.socket() as first:
            first.bind(("127.0.0.1", 0))
            port: int = first.getsockname()[1]
            try:
                for number in (1, 2):
                    opened.enter_context(socket.socket()).bind(("127.0.0.1", port + number))
            except (OSError, OverflowError):
                continue
            return port


def read_start(session: subprocess.Popen[str]) -> tuple[list[str], dict[str, int]]:
    """Return the command of the client, and the processes of the nodes by their names."""
    assert session.stdout is not None
    client: list[str] = []
    processes: dict[str, int] = {}
    for line in session.stdout:
        sys.stdout.write(line)
        if found := re.search(r"another terminal:\s+(.+)", line):
            client = found[1].split()
        if found := re.search(r"(n\d)\s+port \d+\s+process (\d+)", line):
            processes[found[1]] = int(found[2])
        if len(processes) == 3:
            return client, processes
    raise SystemExit("the cluster did not start")


def client_of(client: list[str], name: str) -> list[str]:
    """Return the command of a client whose URL names only one node."""
    *command, url = client
    login, _, addresses = url.rpartition("@")
    return [*command, f"{login}@{addresses.split(',')[int(name[1:]) - 1]}"]


def wait_until_ready(client: list[str]) -> None:
    """Return once the client finds a leader, which takes as long as the slowest node needs."""
    end = time.monotonic() + START_SECONDS
    while subprocess.run([*client, "ping"], cwd=ROOT, capture_output=True, check=False).returncode:
        if time.monotonic() >= end:
            raise SystemExit(f"there is no leader within {START_SECONDS} s")


def find_leader(client: list[str]) -> str:
    """Return the name of the leader."""
    found = re.search(r"leader_node_id\W+(n\d)", ask(client, "show cluster"))
    if found is None:
        raise SystemExit("no node is said to lead")
    return found[1]


def ask(client: list[str], command: str) -> str:
    """Return an answer as it is printed."""
    finished = subprocess.run(
        [*client, *command.split()], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if finished.returncode:
        raise SystemExit(f"{command!r} was answered with {finished.stderr or finished.stdout}")
    print(f"> {command}\n{finished.stdout}", flush=True)
    return finished.stdout


def expect(answer: str, value: str) -> None:
    """End the program if an answer is another one."""
    if answer.strip() != value:
        raise SystemExit(f"the answer was {answer}, not {value}")


if __name__ == "__main__":
    main()
