"""`vaylix backup restore --storage-backend` fills the backend of a plugin."""

import errno
import hashlib
import os
import random
import shutil
import tempfile
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.resp import RespClient
from vaylix_example import sqlite
from vaylix_example.sqlite.database import Database
from vaylix_example.sqlite.frames import Reader
from vaylix_server import Settings, StartupError, hookimpl
from vaylix_server.app.plugins import load_plugins
from vaylix_server.builtin.storage_wal import open_wal
from vaylix_server.cli.tools import _backup_backend
from vaylix_server.interfaces import DataEngine, StorageBackend
from vaylix_server.testing import serve_in_memory
from vaylix_storage import RealVfs

pytestmark = pytest.mark.medium

GET, VALUE = vtp.Get(b"k"), vtp.Value(b"v")
KINDS = ["sqlite", "on-wal", "wants-empty", "outside", "by-path"]


class Plugin:
    """Backends that find their data in each way that the interface allows, and unfit ones."""

    def __init__(self, outside) -> None:
        self.outside = outside

    @hookimpl
    def vaylix_storage_backends(self):
        opens = {
            "on-wal": open_wal,
            "wants-empty": self._wants_empty,
            "outside": lambda _request: sqlite.sqlite_storage(self.outside),
            "by-path": self._by_path,
            "standalone": lambda request: replace(self._by_path(request), group_log=None),
        }
        return [StorageBackend(name=name, open=each) for name, each in opens.items()]

    @hookimpl
    def vaylix_data_engines(self):
        hints = dict.fromkeys(("how_to_count", "how_to_clear", "how_to_back_up"), "")
        return [DataEngine(name="an-engine", open=pytest.fail, **hints)]

    def _wants_empty(self, request):
        directory = request.directory
        assert (directory / "own/vaylix.db").exists() or not list(directory.glob("*"))
        return sqlite.sqlite_storage(directory / "own")

    def _by_path(self, request):
        name = hashlib.sha256(bytes(request.directory)).hexdigest()
        return sqlite.sqlite_storage(self.outside / name)


class Site:
    """A backup store, and the directory `new/data` into which it is restored."""

    def __init__(self, path, run) -> None:
        self.path, self.run, self.target = path, run, path / "new/data"
        self.plugins = [sqlite, Plugin(path / "outside")]
        store, key = path / "store", path / "backup.key"
        key.write_text("ab" * 32)
        store.mkdir()
        self.backup = {"backup_url": str(store), "backup_key_file": key}
        self.flags = (f"--backup-url={store}", f"--backup-key-file={key}")

    def serve(self, name, backend, **settings):
        chosen = Settings(storage_backend=backend, **{"disable_auth": True} | settings)
        return serve_in_memory(self.path / name, chosen, extra_plugins=self.plugins)

    async def ask(self, name, backend, *commands, **settings):
        """Start, ask and stop; return the last reply."""
        async with self.serve(name, backend, **settings) as server:
            client = await server.handshake()
            replies = [await client.ask(command) for command in commands]
        assert not any(isinstance(each, vtp.ErrorReply) for each in replies), replies
        return replies[-1]

    async def back_up(self, *commands, name="old", backend="wal", **settings):
        """Let a server execute commands, by default one SET, and upload them."""
        before = set(self.path.glob("store/**/*.log"))

        async def has_uploaded():
            return set(self.path.glob("store/**/*.log")) - before

        async with self.serve(name, backend, **self.backup, **settings) as server:
            await until(has_uploaded)
            client = await server.handshake()
            for command in commands or [vtp.Set(b"k", b"v")]:
                reply = await client.ask(command)
                assert not isinstance(reply, vtp.ErrorReply), reply
        return reply

    def restore(self, backend, *flags, code=0):
        chosen = () if backend is None else (f"--storage-backend={backend}",)
        target = f"--target-dir={self.target}"
        ended = self.run("backup", "restore", target, *self.flags, *chosen, *flags)
        assert code is None or ended.code == code, ended
        return ended

    def clear(self):
        for name in ("new", "outside"):
            shutil.rmtree(self.path / name, ignore_errors=True)


@pytest.fixture
def site(tmp_path, run, monkeypatch):
    site = Site(tmp_path, run)
    monkeypatch.setattr(_backup_backend, "load_plugins", partial(load_plugins, extra=site.plugins))
    return site


class Interruption:
    """Raises `error` at the step with the number `at`, and if `lasts`, at all later ones."""

    def __init__(self, monkeypatch) -> None:
        self.arm(None, None)
        steps = {
            RealVfs: ("create", "rename", "unlink", "sync_directory"),
            shutil: ("move",),
            Database: ("execute",),
        }
        for owner, names in steps.items():
            for name in names:
                monkeypatch.setattr(owner, name, self._counted(getattr(owner, name)))

    def arm(self, at, error, *, lasts=False):
        self.count, self.at, self.error, self.lasts = 0, at, error, lasts

    def _counted(self, function):
        def counted(*arguments):
            if not str(arguments[1]).startswith("SELECT"):
                self.count += 1
                if self.at and (self.count == self.at or (self.lasts and self.count > self.at)):
                    raise self.error
            return function(*arguments)

        return counted


@pytest.mark.parametrize("backend", [*KINDS, "wal"])
async def test_a_backend_gets_keys_users_revisions_and_expiries(site, backend):
    admin, secured = vtp.Auth("root", "the-password"), {"user": "root", "password": "the-password"}
    secured["disable_auth"] = False
    read = vtp.Read((b"k", b"brief", b"large"))
    before = await site.back_up(
        admin,
        vtp.Set(b"k", b"v"),
        vtp.Set(b"brief", b"v"),
        vtp.Expire(b"brief", 3600),
        vtp.Set(b"large", random.Random(1).randbytes(200_000)),
        vtp.CreateRole("reader"),
        vtp.GrantPermission("read", "k", "reader"),
        vtp.CreateUser("alice", "her-password-1"),
        vtp.GrantRole("reader", "alice"),
        read,
        **secured,
    )
    ended = site.restore(backend)
    assert "keys=3\nusers=2\n" in ended.out
    assert ("does not encrypt" in ended.err) == ("wal" not in backend)
    ask = partial(site.ask, "new", backend, **secured)
    assert await ask(vtp.Auth("alice", "her-password-1"), GET) == VALUE
    assert 3000 < (await ask(admin, vtp.Ttl(b"brief"))).value <= 3600
    after = await ask(admin, read)
    assert [(each.value, each.revision) for each in after.items] == [
        (each.value, each.revision) for each in before.items
    ]
    written = await ask(admin, vtp.Set(b"k", b"w"), read)
    assert written.items[0].revision > max(each.revision for each in before.items)


async def test_a_backend_gets_hashes(site):
    async def ask_redis(name, backend, command):
        async with site.serve(name, backend, listen="resp=127.0.0.1:0") as server:
            client = RespClient(*server.open_stream("resp"))
            with closing(client.writer):
                return await client.ask(command)

    assert await ask_redis("old", "wal", "HSET h field v") == 1
    await site.back_up()
    site.restore("sqlite")
    assert await ask_redis("new", "sqlite", "HGETALL h") == [b"field", b"v"]


@pytest.mark.long
@pytest.mark.parametrize("backend", ["sqlite", "on-wal"])
async def test_a_cluster_changes_its_backend_with_the_restored_node_as_the_first(site, backend):
    async def have_uploaded():
        return len({piece.parent for piece in site.path.glob("store/**/*.log")}) == 3

    cluster = LocalCluster(site.path, 3, site.plugins, follower_mode="serve", **site.backup)
    async with cluster:
        leader, *_ = await cluster.roles()
        await until(have_uploaded)
        assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
    for node in cluster.nodes:
        node.settings.data_dir.rename(site.path / f"{node.name}.old")
        node.settings = replace(node.settings, storage_backend=backend)
    first, *others = cluster.nodes
    site.target = first.settings.data_dir
    site.restore(backend)
    async with cluster:
        await first.wait_for(role="leader")
        for node in others:
            join = vtp.ClusterJoin(node.name, f"127.0.0.1:{node.settings.port}")
            assert await first.ask(join) == vtp.Ok()
        leader, *_ = await cluster.roles()
        assert await leader.ask(vtp.Set(b"later", b"v")) == vtp.Ok()
        for node in cluster.nodes:
            assert [await node.ask(vtp.Get(key)) for key in (b"k", b"later")] == [VALUE, VALUE]


async def test_the_backend_is_changed_in_both_directions_and_the_backup_follows(site):
    await site.back_up()
    for old, new in (("wal", "sqlite"), ("sqlite", "wal")):
        site.target = site.path / new / "data"
        parent = site.restore(new).out.split()[0].removeprefix("database=")
        await site.back_up(vtp.Set(old.encode(), b"v"), name=new, backend=new)
        assert f"restored from {parent}" in site.run("backup", "list", *site.flags).out
    for key in (b"k", b"wal", b"sqlite"):
        assert await site.ask("wal", "wal", vtp.Get(key)) == VALUE


async def test_an_emptied_storage_does_not_pass_for_the_restored_one(site):
    await site.back_up()
    site.restore("sqlite")
    (site.target / "vaylix.db").unlink()
    await site.back_up(name="new", backend="sqlite")
    assert "restored from" not in site.run("backup", "list", *site.flags).out


async def test_a_time_is_restored(site):
    await site.back_up()
    time = dict(line.split("=") for line in site.restore("wal").out.split())["time"]
    await site.back_up(vtp.Set(b"k", b"later"))
    site.restore("sqlite", f"--to-time={time}", "--force")
    assert await site.ask("new", "sqlite", GET) == VALUE


async def test_the_backend_gets_the_key_options(site):
    await site.back_up()
    site.restore("on-wal", f"--target-key-file={site.path / 'own.key'}")
    assert not (site.target / "storage.key").exists()
    assert await site.ask("new", "on-wal", GET, key_file=site.path / "own.key") == VALUE


@pytest.mark.parametrize("source", ["file", "variable"])
async def test_without_the_flag_the_configured_backend_is_filled(site, monkeypatch, source):
    await site.back_up()
    config = site.path / "vaylix.toml"
    config.write_text('storage-backend = "sqlite"' if source == "file" else "")
    if source == "variable":
        monkeypatch.setenv("VAYLIX_STORAGE_BACKEND", "sqlite")
    site.restore(None, f"--config={config}")
    assert await site.ask("new", "sqlite", GET) == VALUE
    site.restore("wal", f"--config={config}", "--force")
    assert await site.ask("new", "wal", GET) == VALUE


@pytest.mark.parametrize(
    ("backend", "cause"),
    [
        ("memory", "keeps no data"),
        ("standalone", "does not support --backup-url"),
        ("sqlit", "expected one of"),
        ("", "expected one of"),
        ("an-engine", "is a data engine"),
    ],
)
def test_an_unfit_backend_is_refused_before_the_backup_is_read(site, backend, cause):
    assert cause in site.restore(backend, code=2).err
    assert not site.target.parent.exists()


@pytest.mark.parametrize("backend", ["sqlite", "by-path"])
async def test_the_target_may_be_a_symbolic_link(site, backend):
    await site.back_up()
    (site.path / "new/real").mkdir(parents=True)
    site.target.symlink_to("real")
    site.restore(backend)
    assert await site.ask("new", backend, GET) == VALUE


async def test_the_target_may_be_the_working_directory(site, monkeypatch):
    await site.back_up()
    site.target.mkdir(parents=True)
    with monkeypatch.context() as patch:
        patch.chdir(site.target)
        site.target = "."
        site.restore("sqlite")
    assert await site.ask("new", "sqlite", GET) == VALUE


async def test_a_restore_needs_no_password_file(site):
    await site.back_up()
    config = site.path / "vaylix.toml"
    config.write_text(
        f'password-file = "{site.path}/absent"\nreplication-password-file = "{site.path}/absent"\n'
    )
    site.restore("sqlite", f"--config={config}")
    assert await site.ask("new", "sqlite", GET) == VALUE


@pytest.mark.parametrize("backend", [None, "sqlite"])
def test_a_configured_data_engine_is_refused(site, monkeypatch, backend):
    monkeypatch.setenv("VAYLIX_DATA_ENGINE", "an-engine")
    assert "names the data engine an-engine" in site.restore(backend, code=2).err
    assert not site.target.parent.exists()


@pytest.mark.parametrize("backend", ["sqlite", "wal"])
async def test_only_force_replaces_a_plugins_directory_and_never_a_running_one(site, backend):
    await site.back_up()
    async with site.serve("new", "sqlite") as server:
        assert await (await server.handshake()).ask(vtp.Set(b"k", b"own")) == vtp.Ok()
        assert "has the target open" in site.restore(backend, "--force", code=1).err
    assert "--force" in site.restore(backend, code=1).err
    assert "add --storage-backend" in site.restore(None, "--force", code=1).err
    site.restore(backend, "--force")
    assert await site.ask("new", backend, GET) == VALUE
    (kept,) = site.target.parent.glob("data.replaced-*")
    (site.path / "kept").mkdir()
    kept.rename(site.path / "kept/data")
    assert await site.ask("kept", "sqlite", GET) == vtp.Value(b"own")


@pytest.mark.parametrize("backend", ["outside", "by-path"])
async def test_data_outside_of_the_target_are_never_overwritten(site, backend):
    await site.back_up()
    await site.ask("new", backend, vtp.Set(b"k", b"own"))
    assert "already holds data" in site.restore(backend, "--force", code=1).err
    for kept in site.target.parent.glob("data.replaced-*"):
        site.target.rename(site.path / "away")
        kept.rename(site.target)
    assert await site.ask("new", backend, GET) == vtp.Value(b"own")


@pytest.mark.parametrize("backend", ["sqlite", "on-wal"])
async def test_a_prepared_volume_is_filled_and_keeps_its_files(site, backend):
    await site.back_up()
    prepared = [site.target / name for name in ("lost+found", "wal/lost+found")]
    for path in prepared:
        path.mkdir(parents=True)
    site.restore(backend)
    assert all(path.exists() for path in prepared)
    assert await site.ask("new", backend, GET) == VALUE


async def test_a_restore_needs_no_folder_for_temporary_files(site, monkeypatch):
    await site.back_up()
    monkeypatch.setattr(tempfile, "tempdir", str(site.path / "missing"))
    site.restore("sqlite")
    assert await site.ask("new", "sqlite", GET) == VALUE


async def test_a_backend_that_returns_other_data_fails_the_restore(site, monkeypatch):
    await site.back_up()
    with monkeypatch.context() as patch:
        patch.setattr(Reader, "chunks", lambda _self: iter(()))
        assert "does not return the state" in site.restore("sqlite", code=8).err
    with pytest.raises(StartupError, match="was interrupted"):
        await site.ask("new", "sqlite", GET)


async def test_an_unfinished_storage_starts_in_no_other_directory(site, monkeypatch):
    await site.back_up()
    with monkeypatch.context() as patch:
        patch.setattr(sqlite.Snapshots, "commit", lambda *_: os.close(-1))
        assert "until the restore is repeated" in site.restore("outside", code=1).err
    for backend in ("outside", "wal", "memory"):
        with pytest.raises(StartupError, match="--storage-backend outside is running, or was"):
            await site.ask("new", backend, GET)
    shutil.rmtree(site.target)
    with pytest.raises(StartupError, match="was interrupted"):
        await site.ask("other", "outside", GET)
    site.restore("outside")
    assert await site.ask("new", "outside", GET) == VALUE


@pytest.mark.long
@pytest.mark.parametrize("backend", ["outside", "on-wal"])
@pytest.mark.parametrize("step", ["replace_placeholders", "read_back"])
@pytest.mark.parametrize("is_earlier", [False, True])
async def test_a_repeated_restore_may_choose_another_time(
    site, monkeypatch, backend, step, is_earlier
):
    await site.back_up()
    time = dict(line.split("=") for line in site.restore("wal").out.split())["time"]
    site.clear()
    await site.back_up(vtp.Set(b"k", b"later"))
    first, second = ((), (f"--to-time={time}",))[:: 1 if is_earlier else -1]
    with monkeypatch.context() as patch:
        patch.setattr(f"vaylix_server.app.backend_filling.{step}", lambda *_: os.close(-1))
        site.restore(backend, *first, code=1)
    if is_earlier and step == "read_back":
        assert "empty the target" in site.restore(backend, *second, code=1).err
        site.clear()
    site.restore(backend, *second)
    assert await site.ask("new", backend, GET) == (VALUE if is_earlier else vtp.Value(b"later"))


@pytest.mark.long
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("backend", "target_kind", "fault"),
    [
        ("sqlite", "volume", "kill"),
        ("sqlite", "replacing", "kill"),
        ("sqlite", "new", "full disk"),
        ("outside", "new", "kill"),
        ("on-wal", "new", "kill"),
    ],
)
async def test_after_a_fault_at_any_step_no_part_starts_and_a_repetition_works(
    site, monkeypatch, backend, target_kind, fault
):
    await site.back_up()
    await site.ask("own", "sqlite", vtp.Set(b"k", b"own"))
    interruption, flags = Interruption(monkeypatch), ["--force"] * (target_kind == "replacing")
    # After a kill no cleanup changes a file either.
    error = SystemExit(137) if fault == "kill" else OSError(errno.ENOSPC, "the disk is full")
    for step in range(1, 1000):
        site.clear()
        if target_kind == "volume":
            (site.target / "lost+found").mkdir(parents=True)
        elif target_kind == "replacing":
            shutil.copytree(site.path / "own/data", site.target)
        interruption.arm(step, error, lasts=fault == "kill")
        ended = site.restore(backend, *flags, code=None)
        was_reached = interruption.count >= step
        interruption.arm(None, None)
        left = {path.name for path in site.target.parent.glob("data*/*")}
        if left - {"lost+found", "UNFINISHED.tmp"}:
            try:
                reply = await site.ask("new", backend, GET)
            except StartupError as refusal:
                reply = str(refusal)
            if isinstance(reply, str):
                assert ended.code != 0, step
                assert "interrupted" in reply, step
            else:
                assert reply == (vtp.Value(b"own") if reply != VALUE and flags else VALUE), step
                if reply == VALUE and was_reached:
                    continue
        if not was_reached:
            assert ended.code == 0
            break
        site.restore(backend, *flags)
        assert await site.ask("new", backend, GET) == VALUE, step
    assert 10 < step < 999
