"""`backup restore` and `export` say how far they reach, and warn of signs of missing writes."""

from __future__ import annotations

import re

import msgspec
import pytest

import vaylix_protocol as vtp
from support.backup_origins import cluster_of_one, write
from support.backup_site import back_up
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import LocalCluster, until
from vaylix_protocol.reach import describe_reach
from vaylix_server.backups.continuous import files
from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery.restore import read_databases
from vaylix_server.backups.continuous.suspects import mark_suspects
from vaylix_server.backups.continuous.upload import source
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_storage import commands as c

pytestmark = pytest.mark.medium
HOUR_MS = 3_600_000


def pass_time(monkeypatch, hours: int) -> None:
    later_ms = source.wall_ms() + hours * HOUR_MS
    monkeypatch.setattr("vaylix_server.cli.tools._backup_source.now_ms", lambda: later_ms)


async def lose_server(site) -> None:
    """Leave a backup without the upload of a stop."""

    def fail() -> None:
        raise OSError("the machine is gone")

    async with site.server() as client:
        await site.write(client, b"1")
        site.fault = fail


def assert_passes(site, *flags) -> None:
    for done in (site.restore("--strict", *flags), site.tool("export", *flags)):
        assert (done.exit_code, "warning" in done.stderr) == (0, False), done.stderr


def assert_warns(site, text: str, *flags) -> str:
    """Check the warnings, and that `--strict` leaves the target alone; return its error."""
    for done in (site.tool("export", *flags), site.restore(*flags)):
        assert done.exit_code == 0
        assert re.search(f"^warning: .*{text}", done.stderr, re.MULTILINE), done.stderr
    parent = site.path / "restored"
    before = sorted(parent.rglob("*"))
    for target in ("data", "new"):
        done = site.tool("restore", "--target-dir", parent / target, "--force", "--strict", *flags)
        assert (done.exit_code, done.stdout, text in done.stderr) == (1, "", True)
    assert sorted(parent.rglob("*")) == before
    return done.stderr


async def test_each_restore_and_export_has_one_line_with_the_time_that_it_reaches(site) -> None:
    zero_ms = await back_up(site, [b"a"], (10, c.Del((b"a",))))
    since = "--deleted-since", time_text(zero_ms)
    for flags, time_ms in (
        ((), zero_ms + 10**7),
        (("--to-time", time_text(zero_ms + 20)), zero_ms + 20),
    ):
        exports = site.tool("export", *flags), site.tool("export", *since, *flags)
        for done in (site.restore(*flags), *exports):
            assert done.stderr.splitlines().count(describe_reach(time_ms)) == 1
            assert "reaches" not in done.stdout


async def test_a_recovery_hours_after_the_loss_of_a_server_gets_no_warning(
    site, monkeypatch
) -> None:
    await lose_server(site)
    pass_time(monkeypatch, 23)
    assert_passes(site)


async def test_a_server_that_was_stopped_long_ago_gets_no_warning(site, monkeypatch) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    pass_time(monkeypatch, 1000)
    assert_passes(site)


async def test_a_backup_that_broke_off_days_ago_warns_and_names_a_time_that_passes(
    site, monkeypatch
) -> None:
    await lose_server(site)
    pass_time(monkeypatch, 25)
    point = re.search(r"--to-time [^\s;]+", assert_warns(site, "over a day old"))[0].split()
    assert_passes(site, *point)
    assert await site.restored_value("--strict", *point) == b"1"


async def test_no_remedy_leaves_out_writes_that_are_later_than_the_last_restorable_time(
    site, monkeypatch
) -> None:
    last_ms = 10**7 + 1
    last_ms += await back_up(site, [b"a"], (last_ms, c.MSet(((b"k", b"last"),))), is_lost=True)
    pass_time(monkeypatch, 25)
    refusal = assert_warns(site, "over a day old")
    assert "--to-time" not in refusal
    assert "without --strict" in refusal
    assert "give no time for the newest" in site.restore("--to-time", time_text(last_ms)).stderr
    assert await site.restored_value() == b"last"


async def test_a_cluster_whose_last_node_stopped_without_a_majority_gets_no_warning(
    site, monkeypatch
) -> None:
    async with LocalCluster(site.path / "cluster", 3, **site.settings) as cluster:
        await write(site, cluster, b"1")
        leader, *followers = await cluster.roles()
        for node in followers:
            await node.stop()

        async def has_stepped_down() -> bool:
            return (await leader.health())["role"] != "leader"

        await until(has_stepped_down)
    pass_time(monkeypatch, 25)
    assert_passes(site)


async def test_a_stop_long_before_the_last_upload_does_not_end_the_warning(
    site, monkeypatch
) -> None:
    async with cluster_of_one(site, "a") as cluster:
        await write(site, cluster, b"1")
    store = files.BackupFiles(DirectoryStore(site.store), read_key(site.key))
    (database,) = read_databases(store).values()
    ((chain, head),) = database.heads.items()
    piece = database.chains[chain].last_piece._replace(chain=f"000002-{'0' * 16}")
    origin = msgspec.structs.replace(head.origin, node_id="another")
    later = files.PieceHead(origin, head.created_at_ms + HOUR_MS, head.source_revision, 1000)
    store.put(piece, store.seal_piece(piece, later, []))
    pass_time(monkeypatch, 26)
    assert_warns(site, "over a day old")


async def test_a_newer_snapshot_that_cannot_be_restored_warns_until_its_node_uploads(site) -> None:
    async with site.server() as client:
        await site.write(client, b"old")
    (first,) = site.store.glob("*/*")
    async with site.server(backup_url=None, backup_key_file=None) as client:
        assert await client.ask(vtp.Set(b"k", b"new")) == vtp.Ok()
    async with site.server():
        await site.uploaded(0, chains=2)
    for piece in site.store.glob("*/*/*.log"):
        if piece.parent != first:
            piece.unlink()
    assert_warns(site, "the store has a newer snapshot")
    assert_passes(site, "--chain", first.name)
    async with site.server():
        await site.uploaded(0, chains=2)
    assert await site.restored_value("--strict") == b"new"


async def test_a_node_that_was_lost_while_it_uploaded_old_writes_warns(site, monkeypatch) -> None:
    later_ms = source.wall_ms() + HOUR_MS
    monkeypatch.setattr(source, "wall_ms", lambda: later_ms)
    await lose_server(site)
    assert_warns(site, "still uploaded much older ones")


async def test_the_snapshot_of_a_diverged_node_warns(site) -> None:
    async with cluster_of_one(site, "a") as cluster:
        await write(site, cluster, b"1")
        cluster_id = cluster.nodes[0].server.services.cluster.cluster_id
    assert_passes(site)
    store = files.BackupFiles(DirectoryStore(site.store), read_key(site.key))
    (database,) = read_databases(store).values()
    ((chain, head),) = database.heads.items()
    mark_suspects(store, (head.origin.node_id, cluster_id), range(10**6))
    assert_warns(site, "had diverged", "--chain", chain)


async def test_a_restore_and_an_export_list_the_store_once(site, monkeypatch) -> None:
    def list_files(store, prefix, real=DirectoryStore.list):
        prefixes.append(prefix)
        return real(store, prefix)

    async with site.server() as client:
        await site.write(client, b"1")
    prefixes: list[str] = []
    monkeypatch.setattr(DirectoryStore, "list", list_files)
    assert_passes(site)
    assert prefixes == ["", ""]
