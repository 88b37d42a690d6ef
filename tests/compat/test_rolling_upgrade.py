"""A cluster of a release is upgraded node by node while a client writes.

In the middle, snapshots travel from an old node to a new one and the other way. The rollbacks
follow the steps of docs/guide/running.md and docs/reference/recovery.md.
"""

import itertools
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import redis

import vaylix_protocol as vtp
from compat.record import export, git
from support.compared_nodes import wait_for_agreement
from support.exhaustive import exhaustive
from support.logins import NEW_USERS, Issuer
from support.processes import logged
from support.token_issuer import TokenIssuer
from vaylix_client.blocking import connect
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server.testing import ClusterProcesses, ServerProcess, SocketClient, free_ports
from vaylix_storage import Keyspace, KeyspaceDump, make_entry

pytestmark = pytest.mark.usefixtures("compared_nodes")

WITHOUT_REVISIONS = "79324c418507699d39e764601490e34818e3e889"
WITHOUT_KINDS = "69f1eafa38d35c53d7a61d29d5dd1b2a3869a882"
# The newest release with an earlier state machine version.
PREVIOUS_VERSION = "66e35406176b6a485d0729cafb63efd58b9389ce"
# Its version. The variable stays set in a rollback.
HOLD = ("env", "VAYLIX_STATE_MACHINE_VERSION_MAX=9")
# Their leaders do not share what they know of the members.
WITHOUT_LEADER_VIEW = (
    WITHOUT_REVISIONS,
    "71d06f0689028c3898748eed2ec7470296fab0ae",
    "097d748849b4c10b4cbd0ca2942f0d2df75de6f8",
)
RELEASES = (
    *WITHOUT_LEADER_VIEW,
    "03b0c9e4c795506b5e3b3d542e0a14bb4b769f6d",
    WITHOUT_KINDS,
    PREVIOUS_VERSION,
    "c286f3a109b7967a99c3fe962335bcb5c5d9eb3e",
    "c1dfe6dfc97a77548e0da734ab6d64a930280bf4",
    "1053a8be10521aeb9a27844e5042c219e3c338e6",
)
WITH_KINDS = RELEASES[RELEASES.index(WITHOUT_KINDS) + 1 :]
NAMES = ("n1", "n2", "n3")
WRITES_PER_STEP = 25
SAMPLED_KEYS = 200
WAIT_SECONDS_MAX = 60
SHORT_LOG = ("--wal-retain-segments=0", "--snapshot-retain=1")
# Makes a process leave a list of the files that its modules of Vaylix came from.
SITECUSTOMIZE = """
import atexit, importlib.metadata as metadata, os, pathlib, sys

# The entry points of today's packages would load plugins that the release does not have.
installed = metadata.Distribution.entry_points.fget
known = {path.name for path in pathlib.Path(__file__).parent.glob("packages/*/src/*")}
metadata.Distribution.entry_points = property(lambda self: metadata.EntryPoints(
    point for point in installed(self)
    if not point.group.startswith("vaylix.") or point.module.partition(".")[0] in known
))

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
    export(commit, tmp_path / "release", "packages/*/src/*")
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
@pytest.mark.smoke
@pytest.mark.parametrize(
    "commit", [*exhaustive(*RELEASES[:-1]), RELEASES[-1]], ids=lambda commit: commit[:7]
)
def test_no_acknowledged_write_is_lost(commit: str, release: Path, tmp_path: Path) -> None:
    serving = () if commit == WITHOUT_REVISIONS else ("--follower-mode=serve",)
    old, _, ports = old_and_new(release, tmp_path, *SHORT_LOG, *serving)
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
            new.start(name, "--follower-mode=serve").wait_until_listening()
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
            forwarded = client.ask(vtp.Set(b"k", b"1"))
            if commit == WITHOUT_REVISIONS:
                # The old leader knows no forwarding, and reads are current all the same.
                assert f"the leader is {leader} at" in forwarded.message
            else:
                assert forwarded == vtp.Ok()
                check_forwarded_results(client)
            newest = writer.acknowledged[-1]
            assert client.ask(vtp.Get(newest)) == vtp.Value(newest)
            view = {"seen_by": leader, "failure_tolerance": "1", "warning": "none"}
            if commit in WITHOUT_LEADER_VIEW:
                view |= {"seen_by": first, "failure_tolerance": "unknown"}
            wait_for_view(client, view | {f"member.{leader}.reachable": "true"})
            assert client.ask(vtp.PromoteFollower()) == vtp.Ok()
            wait_for_view(client, {"failure_tolerance": "1", f"member.{second}.state": "ok"})
            if commit == WITHOUT_REVISIONS:
                # The old nodes could not apply it.
                assert client.ask(vtp.ClusterMaintenanceOn()).code == "SRV-016"
                assert client.ask(vtp.Add(b"count", 1)).code == "SRV-016"
            shorten_log(client)
        if serving:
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
        later = revisions[revisions.count(1) :]
        assert (revisions[0] == 1) == (commit == WITHOUT_REVISIONS)
        assert later[0] > 1
        assert later == sorted(set(later))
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
    target.start(name, "--follower-mode=serve").wait_until_listening()

    def is_ready() -> bool:
        with suppress(OSError):
            return target.health(name)["ready"] == "true"
        return False

    wait_until(is_ready)


@pytest.mark.long
@pytest.mark.parametrize(
    "commit", [*exhaustive(PREVIOUS_VERSION), RELEASES[-1]], ids=lambda commit: commit[:7]
)
def test_a_rollback_before_the_activation_loses_nothing(
    commit: str, release: Path, tmp_path: Path
) -> None:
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
        if commit in WITH_KINDS:
            with new.admin(upgraded[1]) as client:
                wait_until(lambda: client.ask(vtp.SetTyped(b"hash", fields, KIND)) == vtp.Ok())
        # The new release writes snapshots and entries, both direct and forwarded ones.
        for name in upgraded:
            with connect(f"vaylix://vaylix:{new.password}@127.0.0.1:{ports[name]}") as client:
                client.incr("count")
                client.save()
                client.incr("count")
        # The third node has a release that may report no digest.
        wait_for_agreement(new)
        for name in upgraded:
            move(name, new, old)
        for name in upgraded:
            with old.admin(name) as client:
                assert read_items(client, vtp.Read((b"count",)))[0].value == b"4"
        if commit in WITH_KINDS:
            url = f"vaylix://vaylix:{old.password}@127.0.0.1:{ports[upgraded[0]]}"
            with connect(url, kinds=True) as client:
                item = client.read("hash")
            assert (item.kind, item.value) == (KIND, fields)


@pytest.mark.long
@pytest.mark.parametrize("commit", [PREVIOUS_VERSION, RELEASES[-1]], ids=lambda commit: commit[:7])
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


def run_tool(release: Path, *words: object) -> dict[str, str]:
    """Run an offline tool of the release; return the fields of its report."""
    command = [*wrapper_of(release), sys.executable, "-m", "vaylix_server", *map(str, words)]
    report = subprocess.check_output(command, text=True, timeout=WAIT_SECONDS_MAX)
    return dict(word.split("=", 1) for word in report.split() if "=" in word)


@pytest.mark.long
@pytest.mark.parametrize("commit", [PREVIOUS_VERSION], ids=lambda commit: commit[:7])
def test_a_cluster_rolls_back_after_the_activation(release: Path, tmp_path: Path) -> None:
    home, aside, copy = tmp_path / "nodes", tmp_path / "aside", tmp_path / "copy"
    home.mkdir()
    old, new, ports = old_and_new(release, home)
    with old, ExitStack() as stack:
        stack.push(new)
        first = old.wait_for_leader()
        others = [name for name in NAMES if name != first]
        with old.admin(first) as client:
            assert client.ask(vtp.CreateUser("ann", "password-1234")) == vtp.Ok()
            assert client.ask(vtp.Set(b"mode", b"before")) == vtp.Ok()
        run_tool(release, "storage", "copy", f"--data-dir={home / first}", f"--target-dir={copy}")
        for name in (*others, first):
            move(name, old, new)
        logged(new.nodes[others[0]], "is active now")
        leader = new.wait_for_leader()
        with new.admin(leader) as client:
            assert client.ask(vtp.Set(b"mode", b"after")) == vtp.Ok()
            (written,) = read_items(client, vtp.Read((b"mode",)))
            assert not isinstance(client.ask(vtp.BackupTo("rollback.json")), vtp.ErrorReply)

    home.rename(aside)
    home.mkdir()
    last = run_tool(release, "pitr", "inspect", f"--data-dir={copy}")["latest_sequence"]
    places = (f"--source-dir={copy}", f"--target-dir={home / first}")
    run_tool(release, "pitr", "restore", *places, f"--to-sequence={last}")
    shutil.copytree(aside / leader / "backups", home / first / "backups", dirs_exist_ok=True)
    old = ClusterProcesses(home, ports=ports, wrapper=wrapper_of(release))
    with ExitStack() as stack:
        stack.push(old)
        flags = (f"--port={ports[first]}", f"--node-id={first}", f"--password={old.password}")
        old.nodes[first] = ServerProcess(
            home / first, *flags, "--replication-role=leader", wrapper=wrapper_of(release)
        )
        with old.admin(old.wait_for_leader()) as client:
            assert client.ask(vtp.RestoreFrom("rollback.json")) == vtp.CountReply(1)
            # The other nodes keep their configuration, and must not form a cluster of their own.
            for name in others:
                old.start(name)
            for name in others:
                old.nodes[name].wait_until_listening()
                assert client.ask(vtp.ClusterJoin(name, f"127.0.0.1:{ports[name]}")) == vtp.Ok()
                wait_for_view(client, {f"member.{name}.voter": "true"})
        assert old.nodes.pop(first).stop() == 0
        with old.admin(old.wait_for_leader()) as client:
            (restored,) = read_items(client, vtp.Read((b"mode",)))
            assert restored.value == b"after"
            assert restored.revision >= written.revision, "fencing tokens do not go back"
            assert client.ask(vtp.Auth("ann", "password-1234")) == vtp.Ok()


def change_users_and_keys(client: SocketClient) -> None:
    """Leave changes both in a snapshot and in the log behind it."""
    wait_for_view(client, {"state_machine_version": "9", "state_machine_version_max": "9"})
    for command in (
        vtp.CreateUser("bob", "password-1234"),
        vtp.Save(),
        vtp.DropUser("ann"),
        vtp.Set(b"mode", b"after"),
    ):
        assert client.ask(command) == vtp.Ok()


def check_users_and_keys(client: SocketClient) -> None:
    assert read_items(client, vtp.Read((b"mode",)))[0].value == b"after"
    assert isinstance(client.ask(vtp.Auth("ann", "password-1234")), vtp.ErrorReply)
    assert client.ask(vtp.Auth("bob", "password-1234")) == vtp.Ok()


@pytest.mark.long
@pytest.mark.parametrize("commit", [PREVIOUS_VERSION], ids=lambda commit: commit[:7])
def test_a_held_server_rolls_back_by_a_restart(release: Path, tmp_path: Path) -> None:
    data, old = tmp_path / "data", (*HOLD, *wrapper_of(release))
    with ServerProcess(data, wrapper=old) as server, server.admin() as client:
        assert client.ask(vtp.CreateUser("ann", "password-1234")) == vtp.Ok()
    with ServerProcess(data, wrapper=HOLD) as server, server.admin() as client:
        change_users_and_keys(client)
    with ServerProcess(data, wrapper=old) as server, server.admin() as client:
        check_users_and_keys(client)


@pytest.mark.long
@pytest.mark.parametrize("commit", [PREVIOUS_VERSION], ids=lambda commit: commit[:7])
def test_a_held_cluster_rolls_back_by_restarts(release: Path, tmp_path: Path) -> None:
    ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
    old = ClusterProcesses(tmp_path, ports=ports, wrapper=(*HOLD, *wrapper_of(release)))
    new = ClusterProcesses(tmp_path, ports=ports, wrapper=HOLD)
    with old, ExitStack() as stack:
        stack.push(new)
        with old.admin(old.wait_for_leader()) as client:
            assert client.ask(vtp.CreateUser("ann", "password-1234")) == vtp.Ok()
        for name in NAMES:
            move(name, old, new)
        with new.admin(new.wait_for_leader()) as client:
            change_users_and_keys(client)
        wait_for_agreement(new)
        for name in NAMES:
            move(name, new, old)
        for name in NAMES:
            with old.admin(name) as client:
                check_users_and_keys(client)


BESIDE_HASHES = """
import sys, pytest, vaylix_protocol
from vaylix_client import blocking, errors
from vaylix_storage import Keyspace, KeyspaceLoader
from vaylix_storage.errors import CorruptionError

assert not hasattr(vaylix_protocol, "SetTyped")
with pytest.raises(CorruptionError):
    KeyspaceLoader(Keyspace()).add(bytes.fromhex(sys.argv[2]))
with blocking.connect(sys.argv[1]) as client:
    assert client.mget("h", "s") == [None, b"text"]
    assert [item.key for item in client.read_prefix("")] == ["s"]
    with pytest.raises(errors.ServerError, match="no string"), client.lock("h"):
        pass
    key, prefix = client.watch("h"), client.watch_prefix("")
    assert (next(key).value, len(next(prefix))) == (None, 1)
    client.set("h", "replaced")
    assert (next(key).value, len(next(prefix))) == (b"replaced", 2)
"""


@pytest.mark.long
@pytest.mark.parametrize("commit", RELEASES[-1:], ids=lambda commit: commit[:7])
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
@pytest.mark.parametrize("commit", [WITHOUT_KINDS], ids=lambda commit: commit[:7])
def test_a_release_never_takes_a_hash_for_a_string(
    release: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    def run(program: str, *arguments: str) -> bytes:
        command = [*wrapper_of(release), sys.executable, "-c", program, *arguments]
        return subprocess.check_output(command, timeout=WAIT_SECONDS_MAX)

    value, keyspace = encode_hash({b"f": b"v"}), Keyspace()
    keyspace.table.put(b"h", make_entry(value, 1, 0, 1, KIND))
    chunk, _ = KeyspaceDump(keyspace.begin_iteration()).next_chunk()
    with ServerProcess(tmp_path / "data") as server, server.admin() as client:
        for command in (vtp.SetTyped(b"h", value, KIND), vtp.Set(b"s", b"text")):
            assert client.ask(command) == vtp.Ok()
        url = f"vaylix://127.0.0.1:{server.address[1]}"
        shell = ("from vaylix_client.shell import main; main()", f"--url={url}")
        with pytest.raises(subprocess.CalledProcessError):
            run(*shell, "export")
        assert "key 'h' holds a hash" in capfd.readouterr().err
        assert run(*shell, "export", "--prefix=s") == b'{"key":"s","value":"text"}\n'
        (file := tmp_path / "keys.jsonl").write_text('{"key":"h","value":"text"}\n')
        assert b"Would import 1 key" in run(*shell, "import", "--dry-run", str(file))
        run(BESIDE_HASHES, url, chunk.hex())


@pytest.mark.long
@pytest.mark.parametrize("commit", ["66e35406176b6a485d0729cafb63efd58b9389ce"], ids=["66e3540"])
def test_an_old_leader_keeps_users_without_passwords(release: Path, tmp_path: Path) -> None:
    issuer, ports = Issuer(tmp_path), dict(zip(NAMES, free_ports(3), strict=True))
    tokens = TokenIssuer(tmp_path)
    tokens.project(sub="pod")
    logins = ("--tls-client-user=cn", f"--authenticator={tokens.url}")
    node, tls = issuer.certificate("db1"), issuer.context("db1")
    flags = ("--ssl", f"--tls-cert={node}", f"--tls-key={node}", f"--tls-client-ca={issuer.ca}")
    old = ClusterProcesses(tmp_path, *flags, ports=ports, tls=tls, wrapper=wrapper_of(release))
    new = ClusterProcesses(tmp_path, *flags, "--follower-mode=serve", ports=ports, tls=tls)
    with old, ExitStack() as stack:
        stack.push(new)
        leader = old.wait_for_leader()
        name = next(each for each in NAMES if each != leader)
        old.wait_until_current(name)
        # The second round follows a rollback.
        for users in (NEW_USERS, []):
            assert old.nodes.pop(name).stop() == 0
            new.start(name, *logins).wait_until_listening()
            new.wait_until_current(name)
            with new.admin(name) as admin:
                assert admin.ask_all(users) == [vtp.Ok()] * len(users)
            with SocketClient(new.nodes[name].address, tls=issuer.context("web")) as web:
                assert web.ask(vtp.Set(b"shop/a", b"1")) == vtp.Ok()
            address = f"127.0.0.1:{ports[name]}"
            with connect(address, ssl=tls, token_file=tokens.token_file) as pod:
                assert pod.incr("shop/a") == 2
            assert new.nodes.pop(name).stop() == 0
            old.start(name).wait_until_listening()
            old.wait_until_current(name)
            with old.admin(name) as admin:
                for login in (vtp.Auth("web", "certificate"), vtp.Auth("pod", "token")):
                    assert admin.ask(login).code == vtp.ErrorCode.AUTH_FAILED.code


@pytest.mark.long
@pytest.mark.parametrize("commit", ["66e35406176b6a485d0729cafb63efd58b9389ce"], ids=["66e3540"])
def test_nodes_without_monitor_keep_its_grant_and_allow_nothing(release: Path, tmp_path: Path):
    old, new, ports = old_and_new(release, tmp_path)
    with old:
        leader = old.wait_for_leader()
        upgraded = next(name for name in NAMES if name != leader)
        assert old.nodes.pop(upgraded).stop() == 0
        old.nodes[upgraded] = new.start(upgraded, "--follower-mode=serve")
        old.nodes[upgraded].wait_until_listening()
        with connect(f"vaylix://vaylix:secret@127.0.0.1:{ports[upgraded]}") as admin:
            admin.create_role("ops")
            admin.grant_permission("monitor", "ops")
            admin.create_user("ann", "LongPassword123")
            admin.grant_role("ops", "ann")
        for name, kind, grant in (
            (upgraded, vtp.Entries, b"monitor on *"),
            (leader, vtp.ErrorReply, b"metrics on <monitor>"),
        ):
            with old.admin(name) as client:
                assert (b"ops", grant) in client.ask(vtp.ShowRoles()).pairs
                assert client.ask(vtp.Auth("ann", "LongPassword123")) == vtp.Ok()
                assert isinstance(client.ask(vtp.ShowCluster()), kind)
