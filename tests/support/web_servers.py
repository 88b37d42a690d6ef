"""Runs a web server with an application of tests/deployments."""

import os
import signal
import socket
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

from support.resp_process import program


@contextmanager
def web_server(command, **variables):
    """Yield port and process of a web server. Requests wait in its socket until it has started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        name, *arguments = (part.format(fd=listener.fileno()) for part in command)
        port = listener.getsockname()[1]
        process = subprocess.Popen(
            [program(name), *arguments],
            cwd=Path(__file__).parents[1] / "deployments",
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            process_group=0,
        )
    try:
        yield port, process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
