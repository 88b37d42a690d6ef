"""Servers, clusters, backups and tools on the storage backend of a plugin: the SQLite example."""

import os
import random
import tomllib
from dataclasses import replace
from itertools import permutations
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.backends import Backend
from support.local_cluster import LocalCluster, until
from vaylix_example import sqlite
from vaylix_server import Settings, StartupError
from vaylix_server.builtin.storage_wal import open_wal
from vaylix_server.testing import ClusterProcesses, ServerProcess, serve_in_memory

pytestmark = pytest.mark.medium

SET, GET, VALUE = vtp.Set(b"k", b"v"), vtp.Get(b"k"), vtp.Value(b"v")


def serve(path, backend, *plugins, **settings):
    chosen = Settings(storage_backend=backend, disable_auth=True, **settings)
    return serve_in_memory(path, chosen, extra_plugins=[sqlite, *plugins])


async def ask(path, backend, command, *plugins, **settings):
    """Start, ask and stop; return the reply and the log."""
    async with serve(path, backend, *plugins, **settings) as server:
        reply = await (await server.handshake()).ask(command)
    return reply, server.output.getvalue()


@pytest.fixture
def _installed(tmp_path, monkeypatch):
    """Let server processes find the entry point that the example declares."""
    project = Path(sqlite.__file__).parents[3]
    declared = tomllib.loads((project / "pyproject.toml").read_text())["project"]["entry-points"]
    metadata = tmp_path / "vaylix_example-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: vaylix-example\nVersion: 1\n")
    module = declared["vaylix.server"]["sqlite"]
    (metadata / "entry_points.txt").write_text(f"[vaylix.server]\nsqlite = {module}\n")
    for path in (tmp_path, project / "src"):
        monkeypatch.setenv("PYTHONPATH", str(path), prepend=os.pathsep)


@pytest.mark.long
@pytest.mark.usefixtures("_installed")
def test_a_kill_among_writes_and_snapshots_loses_no_acknowledged_write(tmp_path):
    acknowledged, flags = 0, ("--storage-backend=sqlite", "--disable-auth")
    for replies in (10, 21, 1):
        with ServerProcess(tmp_path / "data", *flags) as server, server.client() as client:
            client.send([vtp.Incr(b"n"), vtp.Incr(b"n"), vtp.Save()] * 50)
            for _ in range(replies):
                if (reply := client.receive()) != vtp.Ok():
                    assert reply.value > acknowledged
                    acknowledged = reply.value
            server.kill()


@pytest.mark.long
@pytest.mark.usefixtures("_installed")
def test_a_cluster_fails_over_and_its_killed_leader_comes_back(tmp_path):
    with ClusterProcesses(tmp_path, "--storage-backend=sqlite", "--follower-mode=serve") as cluster:
        old = cluster.wait_for_leader()
        for name in cluster.nodes.keys() - {old}:
            cluster.wait_until_current(name)
        with cluster.admin(old) as client:
            assert client.ask(vtp.Incr(b"n")) == vtp.Integer(1)
        cluster.nodes[old].kill()
        with cluster.admin(cluster.wait_for_leader(but=old)) as client:
            assert client.ask(vtp.Incr(b"n")) == vtp.Integer(2)
        cluster.start(old).wait_until_listening()
        cluster.wait_until_current(old)
        with cluster.admin(old) as client:
            assert client.ask(vtp.Get(b"n")) == vtp.Value(b"2")


async def test_a_member_catches_up_by_snapshot_and_restarts_from_it(tmp_path):
    """This backend keeps its files outside of the data directory, and does not create that."""
    opened = {}

    def open_elsewhere(request):
        name = request.directory.name
        opened[name] = sqlite.sqlite_storage(tmp_path / "elsewhere" / name)
        return opened[name]

    values = {b"%d" % number: random.Random(number).randbytes(200_000) for number in range(4)}
    settings = {"storage_backend": "of-test", "follower_mode": "serve"}
    async with LocalCluster(tmp_path, plugins=[Backend(open_elsewhere)], **settings) as cluster:
        *others, late = await cluster.roles()
        await late.stop()
        for key, value in values.items():
            assert await others[0].ask(vtp.Set(key, value)) == vtp.Ok()
            assert await others[0].ask(vtp.Save()) == vtp.Ok()
        assert opened[others[0].name].log.first_index > opened[late.name].log.last_index + 1
        for _ in range(2):
            await late.start()
            await cluster.roles()
            for key, value in values.items():
                assert await late.ask(vtp.Get(key)) == vtp.Value(value)
            await late.stop()
        (late.settings.data_dir / "cluster-state.json").write_text("{")
        with pytest.raises(StartupError, match=r"cluster-state\.json cannot be read"):
            await late.start()


async def test_a_former_member_starts_as_it_did_before_the_marker(tmp_path):
    async with LocalCluster(tmp_path, 3, [sqlite], storage_backend="sqlite") as cluster:
        unmarked, emptied, member = await cluster.roles()
        assert await unmarked.ask(SET) == vtp.Ok()
    (unmarked.settings.data_dir / "storage-backend").unlink()
    (emptied.settings.data_dir / "vaylix.db").unlink()
    await emptied.start()
    await emptied.stop()
    for node in (unmarked, unmarked, emptied, member):
        node.settings = replace(node.settings, node_id=None, cluster_peers="")
        await node.start()
        try:
            assert (await node.ask(SET) == vtp.Ok()) == (node is not member)
        finally:
            await node.stop()


async def test_a_dump_moves_the_keys_between_backends(tmp_path):
    await ask(tmp_path / "0", "wal", SET)
    for number, (old, new) in enumerate((("wal", "sqlite"), ("sqlite", "wal"))):
        source, target, dumps = tmp_path / str(number), tmp_path / str(number + 1), tmp_path / "d"
        await ask(source, old, vtp.BackupTo(f"{old}.json"), backup_dir=dumps)
        await ask(target, new, vtp.RestoreFrom(f"{old}.json"), backup_dir=dumps)
        assert (await ask(target, new, GET))[0] == VALUE


@pytest.mark.parametrize("count", [0, 3], ids=["standalone", "cluster"])
async def test_the_continuous_backup_is_restored(tmp_path, run, count):
    store, key = tmp_path / "store", tmp_path / "backup.key"
    key.write_text("ab" * 32)
    store.mkdir()
    backup = {"backup_url": str(store), "backup_key_file": key}
    flags = (f"--backup-url={store}", f"--backup-key-file={key}")

    async def has_pieces():
        return len({piece.parent for piece in store.rglob("*.log")}) >= len(cluster.nodes)

    cluster = LocalCluster(tmp_path, count or 1, [sqlite], storage_backend="sqlite")
    if not count:
        (node,) = cluster.nodes
        node.settings = replace(node.settings, node_id=None, cluster_peers="")
    # The first write is in the base, the second one in a piece.
    for name in (b"base", b"piece"):
        async with cluster:
            leader = (await cluster.roles() if count else cluster.nodes)[0]
            if name == b"piece":
                await until(has_pieces)
            assert await leader.ask(vtp.Set(name, b"v")) == vtp.Ok()
        for node in cluster.nodes:
            node.settings = replace(node.settings, **backup)
    for tool in (["verify"], ["restore", "--target-dir", tmp_path / "restored/data"]):
        ended = run("backup", *tool, *flags)
        assert ended.code == 0, ended
    for name in (b"base", b"piece"):
        assert (await ask(tmp_path / "restored", "wal", vtp.Get(name)))[0] == VALUE
    with pytest.raises(StartupError, match="belong to --storage-backend wal"):
        await ask(tmp_path / "restored", "sqlite", SET, **backup)


@pytest.mark.parametrize(("old", "new"), list(permutations(["wal", "sqlite", "of-test"], 2)))
async def test_a_start_refuses_the_directory_of_another_backend_and_keeps_its_data(
    tmp_path, old, new
):
    elsewhere = Backend(lambda _: sqlite.sqlite_storage(tmp_path / "elsewhere"))
    await ask(tmp_path, old, SET, elsewhere)
    for _ in range(2):
        with pytest.raises(StartupError, match=f"belong to --storage-backend {old};"):
            await ask(tmp_path, new, GET, elsewhere)
    assert (await ask(tmp_path, old, GET, elsewhere))[0] == VALUE


async def use_both_backends(tmp_path, *, is_marked=True):
    """Make a directory as earlier releases could leave it; those up to 0.14 wrote no marker."""
    await ask(tmp_path, "wal", SET)
    await ask(tmp_path / "other", "sqlite", vtp.Set(b"k", b"other"))
    for name in ("vaylix.db", "storage-backend")[: 1 + is_marked]:
        (tmp_path / "other/data" / name).rename(tmp_path / "data" / name)


@pytest.mark.parametrize("is_marked", [False, True])
async def test_a_directory_that_both_backends_have_used_starts_with_a_warning(tmp_path, is_marked):
    await use_both_backends(tmp_path, is_marked=is_marked)
    for name, value, other in (
        ("sqlite", vtp.Value(b"other"), "wal"),
        ("wal", VALUE, "sqlite"),
        ("memory", vtp.NotFound(), "wal"),
    ):
        reply, log = await ask(tmp_path, name, GET)
        assert (reply, f"the data of --storage-backend {other} in " in log) == (value, True)
    (tmp_path / "data/storage-backend").write_text("")
    assert "are not served" not in (await ask(tmp_path, "wal", GET))[1]


async def test_a_plugin_on_the_files_of_wal_is_no_other_backend(tmp_path, run):
    for name in ("of-test", "wal", "of-test"):
        assert (await ask(tmp_path, name, SET, Backend(open_wal)))[0] == vtp.Ok()
    ended = run("storage", "verify", "--data-dir", tmp_path / "data")
    assert (ended.code, ended.err) == (0, "")


async def test_a_tool_warns_if_it_reads_one_of_two_backends(tmp_path, run):
    await use_both_backends(tmp_path)
    ended = run("storage", "verify", "--data-dir", tmp_path / "data")
    assert ended.code == 0
    assert "--storage-backend sqlite are ignored" in ended.err


@pytest.mark.parametrize("is_member", [False, True])
async def test_wal_and_its_tools_name_the_backend_of_a_directory(tmp_path, run, is_member):
    data, target = tmp_path / "data", f"--target-dir={tmp_path / 'target'}"
    await ask(tmp_path, "sqlite", SET)
    if is_member:
        await ask(tmp_path, "sqlite", GET, node_id="a", replication_role="leader")
    before = sorted(data.rglob("*"))
    assert (data / "cluster-state.json" in before) == is_member
    with pytest.raises(StartupError, match=r"--storage-backend sqlite.*vaylix-client restore"):
        await ask(tmp_path, "wal", GET)
    for tool in (
        *(["storage", name, "--data-dir"] for name in ("verify", "repair", "migrate", "dump")),
        *(["keys", name, "--data-dir"] for name in ("status", "rotate", "rewrap")),
        ["storage", "copy", target, "--data-dir"],
        ["pitr", "inspect", "--data-dir"],
        ["pitr", "restore", target, "--to-sequence=1", "--source-dir"],
        ["cluster", "recover", "--data-dir"],
    ):
        ended = run(*tool, data)
        assert ended.code == 1, tool
        assert "its data belong to --storage-backend sqlite" in ended.err, tool
    assert sorted(data.rglob("*")) == before
    assert run("audit", "verify", "--data-dir", data).code == 0
