"""A restart leaves no gap in the continuous backup while the log has the entries."""

import shutil
import threading

import pytest

import vaylix_protocol as vtp
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.backup_site import wait_for_reason
from support.local_cluster import LocalCluster, until
from vaylix_server.backups.continuous import source, writer
from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.builtin.backup_directory import DirectoryStore

pytestmark = pytest.mark.medium

NO_BACKUP = {"backup_url": None, "backup_key_file": None}


@pytest.fixture(autouse=True)
def one_batch_in_each_file(monkeypatch):
    monkeypatch.setattr(writer, "PIECE_BYTES", 1)
    monkeypatch.setattr(source, "_READ_BATCHES_MAX", 1)


def periods(site) -> int:
    return site.tool("list").stdout.count("restorable from")


async def set_and_delete(server, client) -> str:
    """Return a time at which the key `gone` exists."""
    assert await client.ask(vtp.Set(b"gone", b"v")) == vtp.Ok()
    now_ms = server.services.write_path.read_time_ms
    time_ms = now_ms() + 1

    async def has_passed() -> bool:
        return now_ms() > time_ms

    await until(has_passed)
    await client.ask(vtp.Del((b"gone",)))
    return time_text(time_ms)


async def run_once(site, name="a", **settings) -> None:
    async with site.server(name, **settings) as client:
        await site.write(client, b"v")


async def miss_entries(site) -> str:
    await run_once(site)
    async with site.server(**NO_BACKUP) as client:
        return await set_and_delete(site.running.server, client)


def assert_no_gap(site, time: str) -> None:
    assert periods(site) == 1
    assert site.exported("--deleted-since", time) == {"gone": "v"}
    assert site.exported("--to-time", time)["gone"] == "v"
    assert "gone" not in site.exported()
    assert " deleted" in site.tool("history", "gone").stdout
    assert site.tool("verify").exit_code == 0


async def test_writes_during_a_slow_listing_are_uploaded(site, monkeypatch) -> None:
    await run_once(site)
    may_list, listing = threading.Event(), DirectoryStore.list
    monkeypatch.setattr(DirectoryStore, "list", lambda *own: may_list.wait() and listing(*own))
    async with site.server() as client:
        time = await set_and_delete(site.running.server, client)
        may_list.set()
        await site.write(client, b"v")
    assert_no_gap(site, time)


@pytest.mark.usefixtures("compared_nodes")
async def test_a_restart_of_all_nodes_leaves_no_gap(site) -> None:
    cluster = LocalCluster(site.path, **site.settings)
    async with cluster:
        leader, *_ = await cluster.roles()
        await site.uploaded(0, chains=3)
        time = await set_and_delete(leader.server, leader)
    async with cluster:
        leader, *_ = await cluster.roles()
        await site.uploaded(0, chains=6)
        assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
    assert_no_gap(site, time)


async def test_the_downtime_of_an_idle_server_is_no_gap(site) -> None:
    await run_once(site)
    async with site.server() as client:
        await site.uploaded(0, chains=2)
        await site.write(client, b"v")
    assert periods(site) == 1


@pytest.mark.parametrize("restarts", [False, True])
async def test_an_interrupted_backfill_is_completed(site, restarts) -> None:
    def fail_after_the_first() -> None:
        if any(site.store.rglob("*.backfill")):
            raise OSError("the store is gone")

    time, works, site.fault = await miss_entries(site), site.fault, fail_after_the_first
    async with site.server(wal_retain_segments=0, snapshot_retain=1) as client:
        await wait_for_reason(client, "the store is gone")
        assert site.exported() == {"k": "v"}
        if not restarts:
            site.fault = works
            await site.write(client, b"v")
    site.fault = works
    await run_once(site)
    assert_no_gap(site, time)


async def test_a_store_that_denies_backfills_still_gets_new_writes(site, monkeypatch) -> None:
    def deny_backfills(store, name, chunks):
        if name.endswith(".backfill"):
            raise PermissionError("the policy allows only .base and .log")
        put(store, name, chunks)

    await miss_entries(site)
    put = DirectoryStore.put
    monkeypatch.setattr(DirectoryStore, "put", deny_backfills)
    async with site.server() as client:
        await site.write(client, b"new")
        await wait_for_reason(client, "none")
    assert (site.exported(), periods(site)) == ({"k": "new"}, 2)


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "damaged"])
async def test_a_bad_backfill_costs_only_its_times(site, is_lost) -> None:
    time = await miss_entries(site)
    await run_once(site)
    first = min(site.store.rglob("*.backfill"))
    if is_lost:
        first.unlink()
    else:
        first.write_bytes(first.read_bytes()[:-9] + bytes(9))
        assert first.name in site.tool("verify").stderr
    assert site.tool("export", "--to-time", time).exit_code != 0
    assert site.tool("export", "--deleted-since", time).exit_code != 0
    assert site.exported() == {"k": "v"}


async def test_a_damaged_old_segment_does_not_stop_the_backup(site) -> None:
    await miss_entries(site)
    for _ in range(2):
        async with site.server(**NO_BACKUP) as client:
            await set_and_delete(site.running.server, client)
    segment = sorted(site.path.rglob("*.wal"))[1]
    content = segment.read_bytes()
    segment.write_bytes(content[:-200] + bytes(byte ^ 1 for byte in content[-200:]))
    await run_once(site)
    assert (periods(site), site.exported()) == (2, {"k": "v"})


@pytest.mark.parametrize("order", [("a", "copy"), ("copy", "a")])
async def test_the_log_of_a_copy_does_not_continue_another_history(site, order) -> None:
    await run_once(site)
    shutil.copytree(site.path / "a", site.path / "copy", symlinks=True)
    for name in order:
        if name == "a":
            await run_once(site)
        else:
            async with site.server(name, **NO_BACKUP) as client:
                await set_and_delete(site.running.server, client)
    await run_once(site, "copy")
    assert periods(site) == 2


async def test_a_backlog_that_is_longer_than_the_window_is_left_out(site, monkeypatch) -> None:
    await miss_entries(site)
    position = source.NodeSource.position

    def a_month_later(node):
        return position(node)._replace(time_ms=position(node).time_ms + 30 * 86_400_000)

    monkeypatch.setattr(source.NodeSource, "position", a_month_later)
    await run_once(site)
    assert not any(site.store.rglob("*.backfill"))


async def test_backfills_leave_the_store_with_the_window(site) -> None:
    await miss_entries(site)
    await run_once(site)
    backfills = [*site.store.rglob("*.backfill")]
    assert backfills

    async def are_gone() -> bool:
        return not any(each.exists() for each in backfills)

    async with site.server(backup_window_seconds=1):
        await until(are_gone)
