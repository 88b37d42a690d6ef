"""The limit of file descriptors follows --max-connections."""

from __future__ import annotations

import re
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from vaylix_protocol import Get, NotFound
from vaylix_server.testing import ServerProcess


def limited(hard: int) -> tuple[str, ...]:
    """Run the server with a soft limit of 64."""
    return ("sh", "-c", f'ulimit -Sn 64 && ulimit -Hn {hard} && exec "$@"', "sh")


@pytest.mark.medium
def test_the_soft_limit_is_raised_to_what_all_connections_need(tmp_path: Path) -> None:
    with ServerProcess(tmp_path / "data", "--max-connections=500", wrapper=limited(1000)) as server:
        limits = Path(f"/proc/{server.pid}/limits").read_text()
        found = re.search(r"Max open files +(\d+)", limits)
        assert found is not None
        assert 500 < int(found[1]) <= 1000
        assert "file descriptors" not in "\n".join(server.lines)


def test_a_hard_limit_that_is_too_low_is_logged(tmp_path: Path) -> None:
    with ServerProcess(tmp_path / "data", "--max-connections=500", wrapper=limited(100)) as server:
        assert any("needs 628 file descriptors" in line for line in server.lines)


@pytest.mark.medium
def test_the_default_is_lowered_to_what_the_hard_limit_allows(tmp_path: Path) -> None:
    with ServerProcess(tmp_path / "data", wrapper=limited(1024)) as server:
        assert any("--max-connections is 896 instead of 4096" in line for line in server.lines)
        assert not any("needs" in line for line in server.lines)


@pytest.mark.medium
def test_a_failed_accept_affects_only_that_connection(tmp_path: Path) -> None:
    server = ServerProcess(
        tmp_path / "data", "--handshake-timeout-seconds=100", wrapper=limited(100)
    )
    with server, server.admin() as client, ExitStack() as crowd:
        for _ in range(110):
            last = crowd.enter_context(socket.create_connection(server.address, timeout=30))
        assert last.recv(1) == b""
        assert client.ask(Get(b"k")) == NotFound()
