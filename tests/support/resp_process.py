"""A server process with a RESP port, for Redis clients that block or are programs of their own."""

import shutil
from contextlib import contextmanager

import pytest

from vaylix_server.testing import ServerProcess, free_ports


@contextmanager
def resp_url(directory, *flags):
    """Run a server, and yield the URL with which its administrator connects as Redis's default."""
    (port,) = free_ports(1)
    with ServerProcess(directory, f"--listen=resp=127.0.0.1:{port}", "--password=secret", *flags):
        yield f"redis://default:secret@127.0.0.1:{port}/0"


def program(*names):
    """Return the path of the first of these programs that is installed, or skip the test."""
    return next(filter(None, map(shutil.which, names)), None) or pytest.skip(
        f"{names[0]} is not installed"
    )
