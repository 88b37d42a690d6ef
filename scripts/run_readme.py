"""Run the first Python example of a README, as a user would paste it.

    python scripts/run_readme.py README.md [SERVER_COMMAND]

An example that talks to port 9173 is run against a server started for it with SERVER_COMMAND, on
a free port and in a temporary directory. One with `PEERS` is run as each of them, on free ports,
until all have printed two lines.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from workspace import drop_user_settings

DEFAULT_PORT = "9173"


def python_example(readme: str) -> str:
    """Return the text of the first fenced Python block that is a program, and no plugin."""
    for found in re.finditer(r"^```python\n(.*?)^```$", readme, re.MULTILINE | re.DOTALL):
        if "@hookimpl" not in found[1]:
            return found[1]
    raise SystemExit("there is no Python example")


def start_server(command: str, directory: str) -> tuple[subprocess.Popen[str], str]:
    """Start a server on a free port; return the process and the port."""
    process = subprocess.Popen(
        [command, "--port", "0", "--data-dir", f"{directory}/example.vaylix"],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    for line in process.stdout:
        if found := re.search(r"listening on \S+:(\d+)", line):
            return process, found[1]
    raise SystemExit(f"{command} did not start")


def run_as_peers(example: str, peers: list[tuple[str, str]]) -> None:
    """Run a process for each name and address, and print their first lines."""
    with ExitStack() as stack:
        for _, address in peers:
            free = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            example = example.replace(f'"{address}"', f'"127.0.0.1:{free.getsockname()[1]}"')
    with ExitStack() as stack:
        outputs = []
        for name, _ in peers:
            command = [sys.executable, "-W", "error", "-c", example, name]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.terminate)
            outputs.append(process.stdout)
        for output in outputs * 2:
            if output is None or not (line := output.readline()):
                raise SystemExit("a process of the example has ended")
            print(line.decode(), end="")


def main() -> None:
    """Run the example in a temporary directory and pass its exit code on."""
    drop_user_settings()
    example = python_example(Path(sys.argv[1]).read_text(encoding="utf-8"))
    with tempfile.TemporaryDirectory() as directory:
        server = None
        if DEFAULT_PORT in example:
            server, port = start_server(str(Path(sys.argv[2]).resolve()), directory)
            example = example.replace(DEFAULT_PORT, port)
        os.chdir(directory)
        if found := re.search(r"^PEERS = (.*)", example, re.MULTILINE):
            run_as_peers(example, re.findall(r'"(\w+)": "([^"]+)"', found[1]))
            return
        try:
            finished = subprocess.run([sys.executable, "-W", "error", "-c", example], check=False)
        finally:
            if server is not None:
                server.terminate()
                server.wait()
    sys.exit(finished.returncode)


if __name__ == "__main__":
    main()
