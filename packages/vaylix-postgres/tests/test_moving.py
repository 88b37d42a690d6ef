"""The steps of docs/guide/scaling.md from one server to an engine, and back, beside a writer."""

import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.processes import eventually
from vaylix_client.blocking import connect
from vaylix_client.errors import ClientError
from vaylix_server.testing import ServerProcess, free_ports

CLIENT = Path(sys.executable).with_name("vaylix-client")
SERVER = CLIENT.with_name("vaylix")
PAGE = Path(__file__).resolve().parents[3] / "docs/guide/scaling.md"


class Operator:
    """Runs one server at a time on a data directory."""

    def __init__(self, stack):
        self.port, self._other_port = free_ports(2)
        self._stack = stack
        self._restart(f"--port={self.port}")

    def run(self, *words):
        port = () if "--port" in words else ("--port", str(self.port))
        return subprocess.check_output([CLIENT, *port, *words], text=True).strip()

    def follow_steps(self, *engine, shared_at=()):
        """Run the commands of the numbered steps; without flags of an engine, as the way back."""
        section = PAGE.read_text(encoding="utf-8").partition("### From one server")[2]
        steps = re.search(r"(?ms)^1\. .*?\n\n", section)[0].replace("9174", str(self._other_port))
        # The variant for an engine without RESTORE. test_moving_to_engine.py uses dumps.
        variant = re.search(r"use `(.*?)` in step 2, and `(.*?)` in step 4", section)
        steps = steps.replace("backup > dump.json", variant[1])
        steps = steps.replace("restore < dump.json", variant[2])
        for program, rest in re.findall(r"`(vaylix|vaylix-client) (.*?)`", steps):
            if program == "vaylix":
                if shared_at:
                    self._stack.close()
                    tool = re.search(r"`vaylix [^`]*(engine [^ `]+)`", section)[1].split()
                    subprocess.run([SERVER, "--data-dir=data", *shared_at, *tool], check=True)
                    shared_at = ()
                port = re.search(r"--port (\d+)", rest)
                self._restart(f"--port={port[1] if port else self.port}", *engine)
                continue
            if "import" in rest and not engine:
                self.run(*rest.partition("import")[0].split(), "clear")
            self.run(*rest.split())

    def revision_of(self, key):
        with self._server.admin() as client:
            return client.ask(vtp.Read((key,))).items[0].revision

    def _restart(self, port, *engine):
        self._stack.close()
        if not engine:
            Path("data/data-engine").unlink(missing_ok=True)
        self._server = self._stack.enter_context(ServerProcess(Path("data"), port, *engine))


def count(port, counted, stopping):
    while not stopping.wait(0.05):
        with suppress(ClientError), connect(f"vaylix://127.0.0.1:{port}") as client:
            while not stopping.wait(0.02):
                counted.append(client.incr("count"))


@pytest.mark.long
def test_keys_and_users_move_to_an_engine_and_back_and_no_write_is_lost(
    postgres, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    counted, stopping, revisions = [], threading.Event(), []
    with ExitStack() as stack, ThreadPoolExecutor(1) as threads:
        operator = Operator(stack)
        run = operator.run

        def wait_for_writes():
            goal = len(counted) + 3
            eventually(lambda: len(counted) >= goal)
            revisions.append(operator.revision_of(b"kept"))

        writer = threads.submit(count, operator.port, counted, stopping)
        try:
            run("create user ann password correct-horse-1")
            run("set kept 1 ex 100000")
            run("set removed 1")
            wait_for_writes()
            url = postgres.new_database()
            engine = ("--data-engine=postgres", f"--data-engine-url={url}")
            operator.follow_steps(*engine, "--share-users")
            wait_for_writes()
            assert (run("get removed"), "ann" in run("show users")) == ("1", True)
            run("del removed")
            run("drop user ann")
            run("create user bob password correct-horse-2")
            users = run("show users")
            operator.follow_steps(shared_at=engine)
            assert run("show users") == users
            wait_for_writes()
        finally:
            stopping.set()
        writer.result()
        assert (run("dbsize"), run("get kept")) == ("2", "1")
        assert 0 < int(run("ttl kept")) <= 100_000
    # After a lost write the counter would repeat a number.
    assert counted == sorted(set(counted))
    assert revisions == sorted(set(revisions))
