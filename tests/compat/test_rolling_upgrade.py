"""A cluster of a release is upgraded node by node while a client writes.

In the middle, snapshots travel from an old node to a new one and the other way. The rollbacks
follow the steps of docs/guide/running.md and docs/reference/recovery.md.
"""

import itertools
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import redis

import vaylix_protocol as vtp
from compat.record import export, git
from support.compared_nodes import wait_for_agreement
from support.processes import logged
from vaylix_client.blocking import connect
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server.testing import ClusterProcesses, ServerProcess, SocketClient, free_ports

pytestmark = pytest.mark.usefixtures("compared_nodes")

# The release before this one.
RELEASES = ("9fa322c172df5ceee87db467ec45c031c4412730",)
# The one before that. It has the same state machine version, and is refused all the same.
TOO_OLD = "1053a8be10521aeb9a27844e5042c219e3c338e6"
NAMES = ("n1", "n2", "n3")
WRITES_PER_STEP = 25
SAMPLED_KEYS = 200
WAIT_SECONDS_MAX = 60
SHORT_LOG = ("--wal-retain-segments=0", "--snapshot-retain=1")
# Makes a process leave a list of the files that its modules of Vaylix came from.
SITECUSTOMIZE = """
import atexit, importlib.metadata as metadata, os, pathlib, sys, tomllib

# The entry points of today's packages would load plugins that the release does not have.
installed = metadata.Distribution.entry_points.fget
known = {path.name for path in pathlib.Path(__file__).parent.glob("packages/*/src/*")}
metadata.Distribution.entry_points = property(lambda self: metadata.EntryPoints(
    point for point in installed(self)
    if not point.group.startswith("vaylix.") or point.module.partition(".")[0] in known
))

# And their metadata would give it today's version.
project = pathlib.Path(__file__).parent / "packages/vaylix-server/pyproject.toml"
own, version = tomllib.loads(project.read_text())["project"]["version"], metadata.version
metadata.version = lambda name: own if name == "vaylix-server" else version(name)

@atexit.register
def list_sources():
    files = [module.__file__ for name, module in sys.modules.items() if name.startswith("vaylix_")]
    pathlib.Path(__file__).with_name(f"{os.getpid()}.sources").write_text("\\n".join(files))
"""


@pytest.fixture
def release(commit: str, tmp_path: Path) -> Path:
    """The sources of the release."""
    try:
        git("cat-file", "-e", commit)
    except subprocess.CalledProcessError:
        if git("rev-parse", "--is-shallow-repository").strip() != b"true":
            raise
        pytest.skip("this shallow clone lacks the release")
    export(commit, tmp_path / "release", "packages/*/src/*", "packages/*/pyproject.toml")
    (tmp_path / "release" / "sitecustomize.py").write_text(SITECUSTOMIZE)
    return tmp_path / "release"


def wrapper_of(release: Path) -> tuple[str, str]:
    """Return a command that runs a program with the sources of the release."""
    path = os.pathsep.join(map(str, [release, *release.glob("packages/*/src")]))
    return "env", f"PYTHONPATH={path}"


def old_and_new(release: Path, directory: Path, *flags: str):
    """Return one cluster as the release runs it, as the present code runs it, and its ports."""
    ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
    old = ClusterProcesses(directory, *flags, ports=ports, wrapper=wrapper_of(release))
    return old, ClusterProcesses(directory, *flags, ports=ports), ports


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


def wait_until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.02)


def read_items(client: SocketClient, read: vtp.Read) -> tuple[vtp.Item, ...]:
    """Repeat a refused READ: links are reconnected when the upgraded cluster changes its secret."""
    end = time.monotonic() + WAIT_SECONDS_MAX
    while isinstance(reply := client.ask(read), vtp.ErrorReply):
        assert (reply.code, time.monotonic() < end) == ("SRV-037", True), reply
    return reply.items


def wait_for_view(client: SocketClient, expected: dict[str, str]) -> None:
    pairs = {(key.encode(), value.encode()) for key, value in expected.items()}
    wait_until(lambda: pairs <= set(client.ask(vtp.ShowCluster()).pairs))


def check_forwarded_results(client: SocketClient) -> None:
    replies = client.ask_all([vtp.Incr(b"n"), vtp.Incr(b"n"), vtp.GetDel(b"n")])
    assert replies == [vtp.Integer(1), vtp.Integer(2), vtp.Value(b"2")]


def shorten_log(client: SocketClient) -> None:
    """Return when the leader has lost its first entries, so that a new node needs a snapshot."""

    def is_short() -> bool:
        assert client.ask(vtp.Save()) == vtp.Ok()
        return int(dict(client.ask(vtp.Info()).pairs)[b"persistence.oldest_retained_sequence"]) > 1

    wait_until(is_short)


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_a_node_of_the_release_has_the_default_priority(release: Path, tmp_path: Path) -> None:
    old, new, _ = old_and_new(release, tmp_path)
    with ExitStack() as stack:
        stack.push(old)
        stack.push(new)
        nodes = [old.start("n1"), *(new.start(name, "--leader-priority=0") for name in NAMES[1:])]
        for node in nodes:
            node.wait_until_listening()
        wait_until(lambda: old.health("n1")["role"] == "leader")
        assert old.nodes.pop("n1").stop() == 0
        leader = new.wait_for_leader()
        old.start("n1").wait_until_listening()
        with new.admin(leader) as client:
            wait_for_view(client, {"member.n1.priority": "1", "member.n2.priority": "0"})
        wait_until(lambda: old.health("n1")["role"] == "leader")
        with old.admin("n1") as client:
            wait_for_view(client, {"member.n2.state": "ok", "member.n3.state": "ok"})


@pytest.mark.long
@pytest.mark.smoke
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_no_acknowledged_write_is_lost(release: Path, tmp_path: Path) -> None:
    old, _, ports = old_and_new(release, tmp_path, *SHORT_LOG, "--follower-mode=serve")
    new = ClusterProcesses(tmp_path, *SHORT_LOG, ports=ports)
    writer = Writer(old)

    def add_replica(cluster: ClusterProcesses, name: str, upstream: str) -> None:
        cluster.add(name, upstream=upstream)
        cluster.wait_until_current(name)
        assert list((tmp_path / name / "snapshots").glob("*.snapshot"))

    def upgrade(name: str) -> None:
        node = old.nodes.pop(name)
        assert node.stop() == 0
        assert not [line for line in node.lines if "Invalid value" in line], "an unknown message"
        sources = (release / f"{node.pid}.sources").read_text().splitlines()
        assert {Path(source).is_relative_to(release) for source in sources} == {True}
        if name in NAMES:
            new.start(name).wait_until_listening()
        else:
            new.add(name, upstream=first)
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
        with old.admin(leader) as client:
            shorten_log(client)
        add_replica(new, "new-replica", leader)
        with new.admin(first) as client:
            assert client.ask(vtp.Set(b"k", b"1")) == vtp.Ok()
            check_forwarded_results(client)
            newest = writer.acknowledged[-1]
            assert client.ask(vtp.Get(newest)) == vtp.Value(newest)
            view = {"seen_by": leader, "failure_tolerance": "1", "warning": "none"}
            wait_for_view(client, view | {f"member.{leader}.reachable": "true"})
            assert client.ask(vtp.PromoteFollower()) == vtp.Ok()
            wait_for_view(client, {"failure_tolerance": "1", f"member.{second}.state": "ok"})
            shorten_log(client)
        with old.admin(second) as client:
            check_forwarded_results(client)
        add_replica(old, "old-replica", first)
        writer.wait_for_more_writes()
        upgrade(leader)
        with new.admin(leader) as client:
            assert client.ask(vtp.Incr(b"forwarded")) == vtp.Integer(1)
        upgrade(second)
        with old.admin("old-replica") as client:
            assert client.ask(vtp.Get(writer.acknowledged[0])) == vtp.Value(writer.acknowledged[0])
        upgrade("old-replica")
        with new.admin(new.wait_for_leader()) as client:
            wait_until(lambda: isinstance(client.ask(vtp.Add(b"count", 1)), vtp.Sum))
        writer.wait_for_more_writes()
        writer.stop()

        with new.admin(new.wait_for_leader()) as client:
            assert client.ask(vtp.Set(b"last", b"write")) == vtp.Ok()
            sample = writer.acknowledged[:: len(writer.acknowledged) // SAMPLED_KEYS + 1]
            read = vtp.Read((*sample, b"last"))
            items = read_items(client, read)
        revisions = [item.revision for item in items]
        assert revisions == sorted(set(revisions))
        for name in new.nodes:
            with new.admin(name) as client:
                # A node that has applied the last write has applied all.
                while client.ask(vtp.Get(b"last")) != vtp.Value(b"write"):
                    new.wait_until_current(name)
                assert read_items(client, read) == items
                values = dict(client.ask(vtp.List()).pairs)
            assert [key for key in writer.acknowledged if values.get(key) != key] == []


def move(name: str, source: ClusterProcesses, target: ClusterProcesses) -> None:
    """Restart a node with the other release."""
    assert source.nodes.pop(name).stop() == 0
    target.start(name).wait_until_listening()

    def is_ready() -> bool:
        with suppress(OSError):
            return target.health(name)["ready"] == "true"
        return False

    wait_until(is_ready)


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_a_cluster_with_default_flags_upgrades_without_an_error(release: Path, tmp_path: Path):
    old, new, ports = old_and_new(release, tmp_path)
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports.values())
    counts, stopping = [], threading.Event()

    def count() -> None:
        with connect(f"vaylix://vaylix:{old.password}@{hosts}") as client:
            while not stopping.is_set():
                counts.append(client.incr("count"))
                assert client.get("count") == b"%d" % len(counts)

    with old, ExitStack() as stack:
        stack.push(new)
        leader = old.wait_for_leader()
        load = stack.enter_context(ThreadPoolExecutor(1)).submit(count)
        stack.callback(stopping.set)
        for name in sorted(NAMES, key=lambda name: name == leader):
            move(name, old, new)
            goal = len(counts) + WRITES_PER_STEP
            wait_until(lambda goal=goal: len(counts) >= goal or load.done())
        stopping.set()
        load.result()
        for name in NAMES:
            with new.admin(name) as client:
                assert client.ask(vtp.Get(b"count")) == vtp.Value(b"%d" % len(counts))


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_a_rollback_before_the_activation_loses_nothing(release: Path, tmp_path: Path) -> None:
    old, new, ports = old_and_new(release, tmp_path)
    with old, ExitStack() as stack:
        stack.push(new)
        leader = old.wait_for_leader()
        upgraded = [name for name in NAMES if name != leader]
        for name in upgraded:
            move(name, old, new)
        with new.admin(upgraded[0]) as client:
            wait_until(
                lambda: (
                    client.ask(vtp.PromoteFollower()) == vtp.Ok()
                    or new.health(upgraded[0])["role"] == "leader"
                )
            )
        fields = encode_hash({b"field": b"value"})
        with new.admin(upgraded[1]) as client:
            wait_until(lambda: client.ask(vtp.SetTyped(b"hash", fields, KIND)) == vtp.Ok())
        # The new release writes snapshots and entries, both direct and forwarded ones.
        for name in upgraded:
            with connect(f"vaylix://vaylix:{new.password}@127.0.0.1:{ports[name]}") as client:
                client.incr("count")
                client.save()
                client.incr("count")
        wait_for_agreement(new)
        for name in upgraded:
            move(name, new, old)
        for name in upgraded:
            with old.admin(name) as client:
                assert read_items(client, vtp.Read((b"count",)))[0].value == b"4"
        url = f"vaylix://vaylix:{old.password}@127.0.0.1:{ports[upgraded[0]]}"
        with connect(url, kinds=True) as client:
            item = client.read("hash")
        assert (item.kind, item.value) == (KIND, fields)


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_a_copy_and_a_dump_roll_back_after_the_activation(release: Path, tmp_path: Path) -> None:
    data, copy, wrapper = tmp_path / "data", tmp_path / "copy", wrapper_of(release)
    with ServerProcess(data, wrapper=wrapper) as server, server.admin() as client:
        assert client.ask(vtp.CreateUser("ann", "password-1234")) == vtp.Ok()
        assert client.ask(vtp.Set(b"mode", b"before")) == vtp.Ok()
    shutil.copytree(data, copy)

    with ServerProcess(data) as server, server.admin() as client:
        assert client.ask(vtp.Set(b"mode", b"after")) == vtp.Ok()
        (written,) = read_items(client, vtp.Read((b"mode",)))
        assert not isinstance(client.ask(vtp.BackupTo("rollback.json")), vtp.ErrorReply)

    shutil.copytree(data / "backups", copy / "backups", dirs_exist_ok=True)
    with ServerProcess(copy, wrapper=wrapper) as server, server.admin() as client:
        assert client.ask(vtp.RestoreFrom("rollback.json")) == vtp.CountReply(1)
        (restored,) = read_items(client, vtp.Read((b"mode",)))
        assert restored.value == b"after"
        assert restored.revision >= written.revision, "fencing tokens do not go back"
        assert client.ask(vtp.Auth("ann", "password-1234")) == vtp.Ok()


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_scripts_are_exact_with_an_old_leader_and_after_its_end(release: Path, tmp_path: Path):
    old, new, _ = old_and_new(release, tmp_path, "--listen=resp=127.0.0.1:0")
    source = "redis.call('set', KEYS[1], 0, 'NX', 'EX', 3600) return redis.call('incr', KEYS[1])"
    with old, ExitStack() as stack:
        stack.push(new)
        leader = old.wait_for_leader()
        name = next(each for each in NAMES if each != leader)
        old.wait_until_current(name)
        assert old.nodes.pop(name).stop() == 0
        new.start(name).wait_until_listening()
        new.wait_until_current(name)
        host, port = new.nodes[name].address_of("resp")
        client = stack.enter_context(redis.Redis(host, port, password=new.password))
        for count in range(1, 5):
            if count == 3:
                assert old.nodes.pop(leader).stop() == 0
            pipeline = client.pipeline(transaction=False)
            for key in range(10):
                pipeline.eval(source, 1, key).set(f"lock{key}", 1, nx=True)
            assert pipeline.execute() == [count, count == 1 or None] * 10
        assert client.ttl("0") > 0


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_a_node_is_not_ready_while_the_old_leader_holds_an_older_version(release, tmp_path):
    ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
    held = (*wrapper_of(release), "VAYLIX_STATE_MACHINE_VERSION_MAX=8")
    old = ClusterProcesses(tmp_path, ports=ports, wrapper=held)
    new = ClusterProcesses(tmp_path, ports=ports)
    with old, ExitStack() as stack:
        stack.push(new)
        leader = old.wait_for_leader()
        name = next(each for each in NAMES if each != leader)
        old.wait_until_current(name)
        assert old.nodes.pop(name).stop() == 0
        new.start(name).wait_until_listening()
        wait_until(lambda: new.health(name)["reason"] == "leader_outdated")
        assert new.health(name)["ready"] == "false"
        with new.admin(name) as client:
            assert client.ask(vtp.PromoteFollower()) == vtp.Ok()
            wait_until(lambda: new.health(name)["ready"] == "true")
            write = vtp.SetTyped(b"hash", encode_hash({b"field": b"value"}), KIND)
            assert client.ask(write) == vtp.Ok()


@pytest.mark.long
@pytest.mark.parametrize("commit", [TOO_OLD], ids=lambda commit: commit[:7])
def test_an_older_release_is_refused_and_loses_nothing(release: Path, tmp_path: Path) -> None:
    old, new, _ = old_and_new(release, tmp_path)
    with old, ExitStack() as stack:
        stack.push(new)
        leader = old.wait_for_leader()
        first, second = (name for name in NAMES if name != leader)
        assert old.nodes.pop(first).stop() == 0
        new.start(first).wait_until_listening()
        for node in (new.nodes[first], old.nodes[leader]):
            logged(node, "runs 0.18.0, and")
            logged(node, "upgrade it, and stop all nodes first")
        with old.admin(leader) as client:
            assert client.ask(vtp.Set(b"k", b"beside one new node")) == vtp.Ok()
        # Against the advice, the old leader keeps running.
        assert old.nodes.pop(second).stop() == 0
        new.start(second).wait_until_listening()
        with new.admin(new.wait_for_leader()) as client:
            assert client.ask(vtp.Get(b"k")) == vtp.Value(b"beside one new node")
            assert client.ask(vtp.Set(b"k", b"beside one old node")) == vtp.Ok()
        move(leader, old, new)
        with new.admin(leader) as client:
            assert client.ask(vtp.Get(b"k")) == vtp.Value(b"beside one old node")
