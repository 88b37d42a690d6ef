"""A cluster of the last release is upgraded node by node while a client writes."""

import itertools
import os
import subprocess
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from compat.record import export, git
from vaylix_server.testing import ClusterProcesses, free_ports

RELEASE = "79324c418507699d39e764601490e34818e3e889"
NAMES = ("n1", "n2", "n3")
WRITES_PER_STEP = 25
WAIT_SECONDS_MAX = 60
# Makes a process leave a list of the files that its modules of Vaylix came from.
SITECUSTOMIZE = """
import atexit, os, pathlib, sys

@atexit.register
def list_sources():
    files = [module.__file__ for name, module in sys.modules.items() if name.startswith("vaylix_")]
    pathlib.Path(__file__).with_name(f"{os.getpid()}.sources").write_text("\\n".join(files))
"""


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """The sources of the release."""
    try:
        git("cat-file", "-e", RELEASE)
    except subprocess.CalledProcessError:
        if git("rev-parse", "--is-shallow-repository").strip() != b"true":
            raise
        pytest.skip("this shallow clone lacks the release")
    export(RELEASE, tmp_path / "release", "packages/*/src/*")
    (tmp_path / "release" / "sitecustomize.py").write_text(SITECUSTOMIZE)
    return tmp_path / "release"


class Writer(threading.Thread):
    """Sets one new key after the other, at whichever node accepts it."""

    def __init__(self, cluster: ClusterProcesses) -> None:
        super().__init__()
        self.acknowledged: list[bytes] = []
        self._cluster = cluster
        self._progress = threading.Condition()
        self._stopping = threading.Event()

    def run(self) -> None:
        keys = (b"key:%d" % number for number in itertools.count())
        for name in itertools.cycle(NAMES):
            if self._stopping.wait(0.02):
                return
            with suppress(OSError), self._cluster.admin(name) as client:
                for key in keys:
                    if self._stopping.is_set() or client.ask(vtp.Set(key, key)) != vtp.Ok():
                        break
                    with self._progress:
                        self.acknowledged.append(key)
                        self._progress.notify()

    def wait_for_more_writes(self) -> None:
        with self._progress:
            goal = len(self.acknowledged) + WRITES_PER_STEP
            assert self._progress.wait_for(lambda: len(self.acknowledged) >= goal, WAIT_SECONDS_MAX)

    def stop(self) -> None:
        self._stopping.set()
        self.join()


@pytest.mark.long
def test_no_acknowledged_write_is_lost(release: Path, tmp_path: Path) -> None:
    ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
    path = os.pathsep.join(map(str, [release, *release.glob("packages/*/src")]))
    old = ClusterProcesses(tmp_path, ports=ports, wrapper=("env", f"PYTHONPATH={path}"))
    new = ClusterProcesses(tmp_path, ports=ports)
    writer = Writer(old)

    def upgrade(name: str) -> None:
        node = old.nodes.pop(name)
        assert node.stop() == 0
        sources = (release / f"{node.pid}.sources").read_text().splitlines()
        assert {Path(source).is_relative_to(release) for source in sources} == {True}
        new.start(name).wait_until_listening()
        new.wait_until_current(name)
        writer.wait_for_more_writes()

    with ExitStack() as stack:
        stack.enter_context(old)
        stack.push(new)
        leader = old.wait_for_leader()
        first, second = (name for name in NAMES if name != leader)
        writer.start()
        stack.callback(writer.stop)
        writer.wait_for_more_writes()
        # A new node follows an old leader, then old nodes follow a new one.
        upgrade(first)
        with new.admin(first) as client:
            assert client.ask(vtp.PromoteFollower()) == vtp.Ok()
            # The old nodes could not apply it.
            assert client.ask(vtp.ClusterMaintenanceOn()).code == "SRV-016"
        writer.wait_for_more_writes()
        upgrade(leader)
        upgrade(second)
        writer.stop()

        with new.admin(new.wait_for_leader()) as client:
            assert client.ask(vtp.Set(b"last", b"write")) == vtp.Ok()
        for name in NAMES:
            with new.admin(name) as client:
                # A node that has applied the last write has applied all.
                while client.ask(vtp.Get(b"last")) != vtp.Value(b"write"):
                    new.wait_until_current(name)
                values = dict(client.ask(vtp.List()).pairs)
            assert [key for key in writer.acknowledged if values.get(key) != key] == []
