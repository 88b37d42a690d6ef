"""The way of docs/scaling.md from one server to an engine, and back."""

import subprocess
import sys
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_server.testing import ServerProcess

CLIENT = Path(sys.executable).with_name("vaylix-client")


def run(server, *words):
    url = "vaylix://vaylix:vaylix@{}:{}".format(*server.address)
    return subprocess.check_output([CLIENT, "--url", url, *words], text=True).strip()


def export(server, file):
    run(server, "maintenance", "on")
    run(server, "export", file)
    run(server, "maintenance", "off")


def revision_of(server, key):
    with server.admin() as client:
        return client.ask(vtp.Read((key,))).items[0].revision


@pytest.mark.long
def test_keys_and_users_move_to_an_engine_and_back(postgres, tmp_path):
    data, file = tmp_path / "data", tmp_path / "keys.jsonl"
    engine = ("--data-engine=postgres", f"--data-engine-url={postgres.new_database()}")
    with ServerProcess(data) as server:
        run(server, "create user ann password correct-horse-1")
        run(server, "set kept 1 ex 100000")
        run(server, "set removed 1")
        revisions = [revision_of(server, b"kept")]
        export(server, file)
    with ServerProcess(data, *engine) as server:
        run(server, "import", file)
        assert (run(server, "get removed"), "ann" in run(server, "show users")) == ("1", True)
        run(server, "del removed")
        revisions.append(revision_of(server, b"kept"))
        export(server, file)
    (data / "data-engine").unlink()
    with ServerProcess(data) as server:
        run(server, "clear")
        run(server, "import", file)
        assert (run(server, "dbsize"), run(server, "get kept")) == ("1", "1")
        assert 0 < int(run(server, "ttl kept")) <= 100_000
        revisions.append(revision_of(server, b"kept"))
    assert revisions == sorted(set(revisions))
