"""The upgrade to a new state machine version, as an operator would do it in production.

The cluster has a history of many log segments, a continuous backup, and clients on all ports.
"""

import http.client
import itertools
import json
import secrets
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
import redis

import vaylix_protocol as vtp
from compat.test_rolling_upgrade import (
    NAMES,
    PREVIOUS_VERSION,
    WAIT_SECONDS_MAX,
    WRITES_PER_STEP,
    move,
    release,  # noqa: F401 - a fixture
    wait_for_view,
    wait_until,
    wrapper_of,
)
from support.processes import logged
from vaylix_server.testing import ClusterProcesses, SocketClient, free_ports

pytestmark = [pytest.mark.long, pytest.mark.exhaustive, pytest.mark.usefixtures("compared_nodes")]

RELEASED_VERSION, NEW_VERSION = "9", "10"
PASSWORD = "secret"
SEGMENT_BYTES, SEGMENTS = 65536, 100
SETTINGS = {b"app/setting%d" % number: b"%d" % number for number in range(200)}
SESSIONS = {
    b"app/session%d" % number: {b"id": b"%d" % number, b"\xff": b""} for number in range(20)
}


class Cluster(ClusterProcesses):
    """Nodes that listen on all ports. `ports` has the port of each protocol and node."""

    def __init__(self, directory, *flags, ports, wrapper=()):
        super().__init__(directory, *flags, ports=ports["vtp2"], wrapper=wrapper)
        self.directory, self.ports = directory, ports

    def start(self, name, *flags):
        listeners = [
            f"--listen={protocol}=127.0.0.1:{self.ports[protocol][name]}"
            for protocol in ("resp", "consul")
        ]
        return super().start(name, *listeners, *flags)

    def redis(self, name):
        return redis_at(self.ports["resp"][name])


def redis_at(port):
    return redis.Redis("127.0.0.1", port, password=PASSWORD, socket_timeout=30, retry=None)


@contextmanager
def vtp2_setter(port):
    with SocketClient(("127.0.0.1", port)) as client:
        client.ask(vtp.Auth("vaylix", PASSWORD))
        yield lambda key: client.ask(vtp.Set(key, key)) == vtp.Ok()


@contextmanager
def resp_setter(port):
    with redis_at(port) as client:
        # Unlike a SET, an APPEND shows when it was applied twice.
        yield lambda key: client.append(key, key)


@contextmanager
def consul_setter(port):
    def put(key):
        headers = {"X-Consul-Token": f"vaylix:{PASSWORD}"}
        connection.request("PUT", f"/v1/kv/{key.decode()}", key, headers)
        return connection.getresponse().read().strip() == b"true"

    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        yield put


SETTERS = {"vtp2": vtp2_setter, "resp": resp_setter, "consul": consul_setter}
FAILURES = (OSError, redis.RedisError, http.client.HTTPException)


class Load:
    """Sets new keys on each port, and goes to the next node after a failure."""

    def __init__(self, ports):
        self.acknowledged = {protocol: [] for protocol in ports}
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(len(ports))
        self._writers = [self._pool.submit(self._write, *each) for each in ports.items()]

    def _write(self, protocol, ports):
        keys = (f"{protocol}/{number}".encode() for number in itertools.count())
        for port in itertools.cycle(ports.values()):
            if self._stopping.wait(0.02):
                return
            with suppress(*FAILURES), SETTERS[protocol](port) as set_key:
                while not self._stopping.wait(0.01) and set_key(key := next(keys)):
                    self.acknowledged[protocol].append(key)

    def wait_for_more_writes(self):
        goals = [(keys, len(keys) + WRITES_PER_STEP) for keys in self.acknowledged.values()]
        wait_until(lambda: all(len(keys) >= goal for keys, goal in goals))

    def close(self):
        self._stopping.set()
        self._pool.shutdown()
        for writer in self._writers:
            writer.result()


def write_history(cluster):
    """Return the keys that it leaves, with their values."""
    with cluster.admin(cluster.wait_for_leader()) as client:
        assert client.ask(vtp.MSet(tuple(SETTINGS.items()))) == vtp.Ok()
        for _ in range(SEGMENTS):
            value = secrets.token_bytes(SEGMENT_BYTES)
            assert client.ask(vtp.Set(b"history", value)) == vtp.Ok()
    for name in NAMES:
        with cluster.admin(name) as client:
            assert client.ask(vtp.Save()) == vtp.Ok()
        assert len(list(cluster.directory.glob(f"{name}/wal/*.wal"))) >= SEGMENTS // 2
    return SETTINGS | {b"history": value}


def restart_all(source, target, load):
    for name in NAMES:
        move(name, source, target)
        load.wait_for_more_writes()


def wait_for_health(cluster, condition):
    def holds():
        with suppress(OSError):
            return all(condition(cluster.health(name)) for name in NAMES)
        return False

    wait_until(holds)


def wait_for_agreement(cluster):
    """Return when every node has compared all that the leader has applied by now."""
    with cluster.admin(cluster.wait_for_leader()) as client:
        index = int(dict(client.ask(vtp.Health()).pairs)[b"last_applied_index"])
    wait_for_health(cluster, lambda health: int(health.get("data_agreed_index", -1)) >= index)


def check_sources(directory):
    """Check that the stopped nodes of the release ran its code, and not the installed one."""
    files = [file for path in directory.glob("*.sources") for file in path.read_text().splitlines()]
    assert {Path(file).is_relative_to(directory) for file in files} == {True}


def check_held(cluster):
    with cluster.admin(cluster.wait_for_leader()) as client:
        wait_for_view(client, {"state_machine_version": RELEASED_VERSION})
    wait_for_agreement(cluster)


def run(program, *words, stdin=b""):
    command = [Path(sys.executable).with_name(program), *words]
    return subprocess.run(
        command, input=stdin, stdout=subprocess.PIPE, timeout=WAIT_SECONDS_MAX, check=True
    ).stdout


def time_of(cluster):
    with cluster.admin(cluster.wait_for_leader()) as client:
        now_ms = client.ask(vtp.Read((b"history",))).now_ms
    return datetime.fromtimestamp(now_ms / 1000, UTC).isoformat(timespec="milliseconds")


def exported_stage(backup, *flags):
    lines = run("vaylix", "backup", "export", *backup, "--prefix=stage", *flags).splitlines()
    return [json.loads(line)["value"] for line in lines]


def back_up_stage(cluster, backup, stage):
    """Write the name of a stage, and return its time once the running nodes have uploaded it."""

    def is_uploaded():
        with suppress(subprocess.CalledProcessError):
            return exported_stage(backup) == [stage]
        return False

    with cluster.admin(cluster.wait_for_leader()) as client:
        assert client.ask(vtp.Set(b"stage", stage.encode())) == vtp.Ok()
    wait_until(is_uploaded)
    return time_of(cluster)


def delete_and_bring_back(cluster, backup):
    leader = cluster.wait_for_leader()
    url = f"--url=vaylix://vaylix:{PASSWORD}@127.0.0.1:{cluster.ports['vtp2'][leader]}"
    before = time_of(cluster)
    run("vaylix-client", url, "del", "--prefix", "app/", "--yes")
    assert run("vaylix-client", url, "export", "--prefix", "app/") == b""
    wait_for_agreement(cluster)
    wait_until(lambda: b" deleted;" in run("vaylix", "backup", "history", "app/session0", *backup))
    lines = run("vaylix", "backup", "export", *backup, f"--to-time={before}", "--prefix=app/")
    run("vaylix-client", url, "import", "-", stdin=lines)


def check_contents(cluster, load, history, hashes):
    strings = history | {key: key for keys in load.acknowledged.values() for key in keys}
    for name in NAMES:
        with cluster.redis(name) as client, client.pipeline(transaction=False) as pipeline:
            assert {key: client.hgetall(key) for key in hashes} == hashes
            for key in strings:
                pipeline.get(key)
            assert dict(zip(strings, pipeline.execute(), strict=True)) == strings


# Twelve restarts, which are slow on a busy machine.
@pytest.mark.timeout(900)
@pytest.mark.parametrize("commit", [PREVIOUS_VERSION], ids=lambda commit: commit[:7])
def test_upgrade_rollback_activation_and_undo_lose_nothing(release, tmp_path):  # noqa: F811
    (key := tmp_path / "backup.key").touch(0o600)
    key.write_text(secrets.token_hex(32))
    backup = (f"--backup-url={tmp_path / 'backup'}", f"--backup-key-file={key}")
    flags = (*backup, "--backup-interval-seconds=1", f"--wal-segment-size-bytes={SEGMENT_BYTES}")
    free = iter(free_ports(len(SETTERS) * len(NAMES)))
    ports = {protocol: {name: next(free) for name in NAMES} for protocol in SETTERS}
    hold = ("env", f"VAYLIX_STATE_MACHINE_VERSION_MAX={RELEASED_VERSION}")
    old = Cluster(tmp_path, *flags, ports=ports, wrapper=(*hold, *wrapper_of(release)))
    held = Cluster(tmp_path, *flags, ports=ports, wrapper=hold)
    new = Cluster(tmp_path, *flags, ports=ports)
    with old, ExitStack() as stack:
        stack.push(held)
        stack.push(new)
        history = write_history(old)
        stages = {"released": back_up_stage(old, backup, "released")}
        with closing(Load(ports)) as load:
            load.wait_for_more_writes()
            restart_all(old, held, load)
            check_held(held)
            for name in NAMES:
                with held.redis(name) as client:
                    client.hincrby("early", "count")
                with held.admin(name) as client:
                    assert client.ask(vtp.Save()) == vtp.Ok()
            restart_all(held, old, load)
            stages["rolled back"] = back_up_stage(old, backup, "rolled back")
            check_contents(old, load, history, {"early": {b"count": b"3"}})
            restart_all(old, held, load)
            check_held(held)
            check_sources(release)
            restart_all(held, new, load)
            logged(next(iter(new.nodes.values())), f"version {NEW_VERSION} is active now")
            wait_for_agreement(new)
            for (session, fields), name in zip(SESSIONS.items(), itertools.cycle(NAMES)):
                with new.redis(name) as client:
                    assert client.hset(session, mapping=fields) == len(fields)
            wait_for_agreement(new)
            delete_and_bring_back(new, backup)
            load.wait_for_more_writes()
        check_contents(new, load, history, SESSIONS)
        for stage, time in stages.items():
            assert exported_stage(backup, f"--to-time={time}") == [stage]
        run("vaylix", "backup", "verify", *backup)
