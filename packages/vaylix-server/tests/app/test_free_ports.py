"""The ports that tests give to their servers."""

import json
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from vaylix_server.testing import free_ports

# Random choices would repeat about 20 of these ports.
PROCESSES, CALLS = 2, 500
TAKE_PORTS = f"""
from vaylix_server.testing import free_ports
print([port for _ in range({CALLS}) for port in free_ports(1)])
"""


def take_ports(_):
    return json.loads(subprocess.check_output([sys.executable, "-c", TAKE_PORTS]))


@pytest.mark.long
def test_parallel_processes_never_get_the_same_port():
    with ThreadPoolExecutor(PROCESSES) as pool:
        ports = [port for taken in pool.map(take_ports, range(PROCESSES)) for port in taken]
    assert len(set(ports)) == len(ports) == PROCESSES * CALLS


def test_the_sequence_starts_again_and_skips_a_port_in_use(monkeypatch, tmp_path):
    (port,) = free_ports(1)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("vaylix_server.testing._ports._PORTS", range(port, port + 1))
    assert free_ports(1) == free_ports(1) == [port]
    with socket.create_server(("127.0.0.1", port)), pytest.raises(OSError, match="only 0 of 1"):
        free_ports(1)


def test_no_temporary_directory_is_needed(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    assert len(set(free_ports(3))) == 3
