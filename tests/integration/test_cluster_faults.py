"""Clusters of real processes on loopback whose leader fails again and again while clients go on.

Every history is linearizable, no acknowledged write is missing, and another leader takes over. Each
fault comes once; `VAYLIX_CLUSTER_MINUTES=10` goes on with random ones for so long.
"""

from __future__ import annotations

import itertools
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.faults import Links
from support.histories import check, read
from vaylix_protocol import ErrorReply, Ok, Value
from vaylix_server.testing import ClusterProcesses, SocketClient, free_ports

MINUTES = float(os.environ.get("VAYLIX_CLUSTER_MINUTES", "0"))
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300 + 120 * MINUTES),
    pytest.mark.usefixtures("compared_nodes"),
]

# Quicker than the defaults, and slow enough for a busy machine.
TIMES = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=600",
    "--replication-election-timeout-max-ms=1200",
)
# For tests in which a leader must not lose its leadership because the machine is busy.
CALM = (
    "--replication-heartbeat-interval-ms=200",
    "--replication-election-timeout-min-ms=2500",
    "--replication-election-timeout-max-ms=3500",
)
# Between two faults.
ANSWERS_MIN = 100
TIMEOUT_SECONDS = 60
DISK_BYTES = 32 * 1024 * 1024
# What becomes of a write: it never happened, or nobody knows.
NEVER = {"SRV-037"}
IN_DOUBT = {"SRV-035", "SRV-036", "ENG-002"}


class Caller(threading.Thread):
    """Writes and reads, and turns to another node when one does not answer or does not lead."""

    fresh_values = itertools.count(1)

    def __init__(self, cluster: ClusterProcesses, seed: int) -> None:
        super().__init__()
        self._cluster = cluster
        self._chance = random.Random(seed)
        # A connection to each node is kept.
        self._clients: dict[str, SocketClient] = {}
        self._target = "n1"
        self.keys = (b"a0", b"b0")
        self.operations: list[SimpleNamespace] = []
        self.answers = 0
        self.failure: Exception | None = None
        self.is_over = threading.Event()

    def run(self) -> None:
        try:
            while not self.is_over.wait(0.005):
                self._call(self._target)
        except Exception as error:  # noqa: BLE001 - raised where the test waits.
            self.failure = error
        finally:
            for client in self._clients.values():
                client.close()

    def _call(self, name: str) -> None:
        try:
            if name not in self._clients:
                self._clients[name] = self._cluster.admin(
                    name, timeout_seconds=5.0, reads_at_leader=True
                )
            self._ask(self._clients[name])
        except OSError:
            self._switch_node()
            if name in self._clients:
                self._clients.pop(name).close()

    def _switch_node(self) -> None:
        self._target = self._chance.choice(sorted(self._cluster.nodes))

    def _ask(self, client: SocketClient) -> None:
        chance = self._chance
        operation = SimpleNamespace(key=chance.choice(self.keys), begin=time.monotonic(), end=None)
        if chance.random() < 0.5:
            operation.written = next(self.fresh_values)
            command = vtp.Set(operation.key, b"%d" % operation.written)
            self.operations.append(operation)
        else:
            operation.written, command = None, vtp.Get(operation.key)
        reply = client.ask(command)
        if isinstance(reply, ErrorReply):
            assert reply.code in NEVER | IN_DOUBT, reply
            if reply.code in NEVER and operation.written is not None:
                self.operations.remove(operation)
            self._switch_node()
        elif operation.written is not None:
            assert reply == Ok()
            operation.end = time.monotonic()
            self.answers += 1
        else:
            self.operations.append(read(operation, reply))
            self.answers += 1


def wait_for_answers(callers: list[Caller], count: int) -> None:
    """Wait until clients have had so many more answers."""
    end = time.monotonic() + TIMEOUT_SECONDS
    count += sum(caller.answers for caller in callers)
    while sum(caller.answers for caller in callers) < count:
        for caller in callers:
            if caller.failure is not None:
                raise caller.failure
        assert time.monotonic() < end, "the cluster hardly answers"
        time.sleep(0.01)


def work_through(
    cluster: ClusterProcesses, faults: Sequence[str], injectors: dict[str, object]
) -> None:
    """Let clients work while the leader suffers one fault after the other; check all they saw.

    `injectors` has a context manager for each fault, which ends it again.
    """
    chance, end = random.Random(len(cluster.nodes)), time.monotonic() + 60 * MINUTES
    cluster.wait_for_leader()
    callers = [Caller(cluster, seed) for seed in range(4)]
    for caller in callers:
        caller.start()
    try:
        for number in itertools.count():
            if number >= len(faults) and time.monotonic() >= end:
                break
            fault = faults[number] if number < len(faults) else chance.choice(faults)
            # Short histories are quick to check.
            for caller in callers:
                caller.keys = (b"a%d" % number, b"b%d" % number)
            leader = cluster.wait_for_leader()
            wait_for_answers(callers, ANSWERS_MIN)
            with injectors[fault](leader):
                cluster.wait_for_leader(but=leader)
                wait_for_answers(callers, ANSWERS_MIN)
    finally:
        for caller in callers:
            caller.is_over.set()
        for caller in callers:
            caller.join()
    operations = [operation for caller in callers for operation in caller.operations]
    check(operations + compare_nodes(cluster, sorted({each.key for each in operations})))


def compare_nodes(cluster: ClusterProcesses, keys: list[bytes]) -> list[SimpleNamespace]:
    """Check that all nodes come to the same values; return them as reads."""
    begin = time.monotonic()
    while True:
        with cluster.admin(cluster.wait_for_leader()) as client:
            *final, mark = client.ask_all([*map(vtp.Get, keys), vtp.Set(b"mark", b"%f" % begin)])
        if mark == Ok():
            break
        assert time.monotonic() < begin + TIMEOUT_SECONDS, mark
    for name in cluster.nodes:
        with cluster.admin(name) as client:
            while client.ask(vtp.Get(b"mark")) != Value(b"%f" % begin):
                assert time.monotonic() < begin + TIMEOUT_SECONDS, f"{name} does not catch up"
                time.sleep(0.01)
            assert client.ask_all(list(map(vtp.Get, keys))) == final
    return [
        read(SimpleNamespace(key=key, begin=begin, written=None), reply)
        for key, reply in zip(keys, final, strict=True)
    ]


@pytest.mark.parametrize("count", [3, 5])
def test_no_fault_of_a_leader_loses_a_write_or_shows_an_old_value(
    tmp_path: Path, count: int
) -> None:
    """It is killed, is suspended, or its links are cut in both directions or in one."""
    names = [f"n{number}" for number in range(1, count + 1)]
    ports = dict(zip(names, free_ports(count), strict=True))
    links = Links(ports)

    @contextmanager
    def kill(leader: str) -> Iterator[None]:
        cluster.nodes[leader].kill()
        yield
        cluster.start(leader).wait_until_listening()

    @contextmanager
    def stop(leader: str) -> Iterator[None]:
        cluster.nodes[leader].signal(signal.SIGSTOP)
        try:
            yield
        finally:
            cluster.nodes[leader].signal(signal.SIGCONT)

    def cut(*directions: str):
        @contextmanager
        def partition(leader: str) -> Iterator[None]:
            links.cut(*((leader, direction) for direction in directions))
            yield
            links.cut()

        return partition

    injectors = {"kill": kill, "stop": stop, "cut": cut("in", "out"), "mute": cut("out")}
    injectors["deaf"] = cut("in")
    try:
        with ClusterProcesses(tmp_path, *TIMES, ports=ports, addresses=links.addresses) as cluster:
            work_through(cluster, ["kill", "cut", "stop", "mute", "deaf"], injectors)
    finally:
        links.close()


@pytest.fixture
def linked(tmp_path: Path) -> Iterator[tuple[ClusterProcesses, Links]]:
    """A new cluster for each cut: after one, late messages may depose a leader at any moment."""
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    flags = (*CALM, "--replication-ack-timeout-ms=60000", "--follower-mode=redirect")
    with (
        closing(Links(ports)) as links,
        ClusterProcesses(tmp_path, *flags, ports=ports, addresses=links.addresses) as cluster,
    ):
        yield cluster, links
        links.cut()


def test_a_leader_that_is_cut_off_refuses_a_backup_without_waiting_for_writes(linked) -> None:
    cluster, links = linked
    leader = cluster.wait_for_leader()
    with cluster.admin(leader, reads_at_leader=True) as operator, cluster.admin(leader) as writer:
        links.cut((leader, "in"), (leader, "out"))
        writer.send([vtp.Set(b"other", b"1")])
        operator.ask(vtp.Ping())
        assert operator.ask(vtp.Backup()).code == "SRV-037"


def test_a_leader_that_is_cut_off_answers_nothing(linked) -> None:
    """Another one may lead by then, and have newer data. Writes wait for what becomes of them."""
    cluster, links = linked
    leader = cluster.wait_for_leader()
    for name in cluster.nodes.keys() - {leader}:
        cluster.wait_until_current(name)
    reader = cluster.admin(leader, reads_at_leader=True)
    writer, buyer = cluster.admin(leader), cluster.admin(leader)
    with reader, writer, buyer:
        links.cut((leader, "in"), (leader, "out"))
        writer.send([vtp.Set(b"k", b"1")])
        buyer.send([vtp.Multi(), vtp.Set(b"k", b"2"), vtp.Exec()])
        assert reader.ask(vtp.Get(b"k")).code == "SRV-037"
        cluster.wait_for_leader(but=leader)
        links.cut()
        # The new leader has put other entries in their place.
        assert writer.receive().code == "SRV-037"
        # That would say that the transaction is still open.
        assert [buyer.receive() for _ in range(3)][-1].code == "SRV-035"


@contextmanager
def small_disks(directory: Path, names: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Mount a small file system for each node, which only a process and its children can see."""
    if shutil.which("unshare") is None or shutil.which("nsenter") is None:
        pytest.skip("unshare and nsenter are missing: apt-get install -y util-linux")
    mounts = []
    for name in names:
        (directory / name).mkdir()
        mounts.append(f"mount -t tmpfs -o size={DISK_BYTES} disk '{directory / name}'")
    script = " && ".join([*mounts, "echo mounted", "exec cat"])
    holder = subprocess.Popen(
        ["unshare", "--map-root-user", "--mount", "sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    with holder:
        if holder.stdout.readline() != b"mounted\n":
            pytest.skip(f"no file system can be mounted here: {holder.stderr.read().decode()}")
        yield holder
        holder.stdin.close()


def test_a_leader_whose_disk_is_full_is_replaced(tmp_path: Path) -> None:
    """It continues as a member once there is free space again and it was restarted."""
    names = ("n1", "n2", "n3")
    with small_disks(tmp_path, names) as holder:
        # The same directories, as the nodes see them.
        inside = Path(f"/proc/{holder.pid}/root{tmp_path}")
        enter = ("nsenter", f"--target={holder.pid}", "--user", "--mount")
        wrapper = (*enter, "--preserve-credentials")

        @contextmanager
        def fill(leader: str) -> Iterator[None]:
            filler = inside / leader / "filler"
            # The log has preallocated space, and the leader frees more by removing old segments.
            # The filler takes that, or the leader could go on until the other disks are full.
            with filler.open("wb", buffering=0) as file, cluster.admin(leader) as client:
                reply = Ok()
                while reply == Ok():
                    with suppress(OSError):
                        while True:
                            file.write(bytes(4096))
                    reply = client.ask(vtp.Set(b"more", bytes(50_000)))
            yield
            assert cluster.health(leader)["ready"] == "false"
            filler.unlink()
            cluster.nodes[leader].kill()
            cluster.start(leader).wait_until_listening()

        small = ("--wal-segment-size-bytes=1048576", "--snapshot-wal-bytes=4194304")
        small += ("--wal-retain-segments=4",)
        with ClusterProcesses(tmp_path, *TIMES, *small, wrapper=wrapper) as cluster:
            work_through(cluster, ["fill", "fill"], {"fill": fill})
