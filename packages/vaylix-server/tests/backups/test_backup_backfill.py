"""A restart leaves no gap in the continuous backup while the log has the entries."""

import errno
import os
import shutil
import threading
from contextlib import suppress

import pytest

import vaylix_protocol as vtp
from support.backup_site import find_files, wait_for_reason
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import LocalCluster, until
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.upload import full_store, source, writer
from vaylix_server.backups.continuous.upload.retention import survey
from vaylix_server.builtin.backup_directory import DirectoryStore

pytestmark = pytest.mark.medium

NO_BACKUP = {"backup_url": None, "backup_key_file": None}


@pytest.fixture(autouse=True)
def one_batch_in_each_file(monkeypatch):
    monkeypatch.setattr(writer, "PIECE_BYTES", 1)
    monkeypatch.setattr(source, "_READ_BATCHES_MAX", 1)


def periods(site) -> int:
    return site.tool("list").stdout.count("restorable from")


def stored(site, pattern: str) -> set[str]:
    return {str(path.relative_to(site.store)) for path in find_files(site.store, f"*/*/{pattern}")}


def backfills(site) -> set[str]:
    return stored(site, "*.backfill")


def before_each_put(monkeypatch, fault) -> None:
    def put(store, name, chunks, real=DirectoryStore.put) -> None:
        content = b"".join(chunks)
        fault(name, len(content))
        real(store, name, [content])

    monkeypatch.setattr(DirectoryStore, "put", put)


async def until_logged(site, text: str) -> None:
    async def has_it() -> bool:
        return text in site.running.output.getvalue()

    await until(has_it)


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
    assert site.exported("--deleted-since", time, "--no-strict") == {"gone": "v"}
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


@pytest.mark.long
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


@pytest.mark.parametrize("restarts", [0, 1, 2])
async def test_an_interrupted_backfill_is_completed(site, monkeypatch, restarts) -> None:
    def fail_after_the_first(name, _size) -> None:
        if is_failing and name.endswith(".backfill") and backfills(site):
            raise OSError("the request was lost")

    time, is_failing = await miss_entries(site), True
    before_each_put(monkeypatch, fail_after_the_first)
    for number in range(restarts or 1):
        async with site.server(wal_retain_segments=0, snapshot_retain=1) as client:
            await wait_for_reason(client, "the request was lost")
            await site.write(client, b"%d" % number)
            assert site.exported() == {"k": str(number)}
            is_failing = restarts > 0
    uploaded, is_failing = backfills(site), False
    await run_once(site)
    assert_no_gap(site, time)
    first_entries = [name.rpartition("/")[2].partition("-")[0] for name in backfills(site)]
    assert uploaded <= backfills(site)
    assert first_entries.count(min(first_entries)) == 1


async def test_a_backfill_that_hangs_delays_no_new_write(site, monkeypatch) -> None:
    time, may_arrive = await miss_entries(site), threading.Event()
    before_each_put(monkeypatch, lambda name, _: name.endswith(".backfill") and may_arrive.wait())
    async with site.server() as client:
        try:
            await wait_for_reason(client, "does not answer")
            await site.write(client, b"new")
            assert (site.exported(), backfills(site)) == ({"k": "new"}, set())
        finally:
            may_arrive.set()
    assert_no_gap(site, time)


@pytest.mark.long
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EIO], ids=errno.errorcode.get)
async def test_a_backfill_gives_its_space_to_new_writes(site, monkeypatch, code) -> None:
    def refuse_beyond_the_capacity(_name, size) -> None:
        if size + sum(map(size_of, stored(site, "*.*"))) > capacity:
            raise OSError(code, "no space")

    def size_of(name) -> int:
        with suppress(FileNotFoundError):
            return (site.store / name).stat().st_size
        return 0

    time, capacity = await miss_entries(site), 2_000_000
    async with site.server(**NO_BACKUP) as client:
        for _ in range(15):
            assert await client.ask(vtp.Set(b"k", os.urandom(200_000))) == vtp.Ok()
        assert await client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
    monkeypatch.setattr(full_store, "REFUSED_SECONDS", 0.1)
    before_each_put(monkeypatch, refuse_beyond_the_capacity)
    async with site.server() as client:
        if code == errno.EIO:
            # Such a store may just be failing, so only a refused new write ends the backfill.
            await wait_for_reason(client, "no space")
        else:
            await until_logged(site, "been deleted for new writes")
        await site.write(client, os.urandom(250_000))
        await site.write(client, b"new")
        await wait_for_reason(client, "none")
    assert (site.exported(), periods(site)) == ({"k": "new"}, 2)
    # The remedy that the node has logged.
    capacity = 10**9
    await run_once(site)
    assert_no_gap(site, time)


@pytest.mark.parametrize(
    ("large_bytes", "seconds", "is_deleted"),
    [(1, 0, True), (1, 60, False), (full_store.LARGE_GAP_BYTES, 0, False)],
    ids=["large", "briefly full", "small"],
)
async def test_a_closed_gap_yields_only_if_it_is_large_and_the_store_stays_full(
    site, monkeypatch, large_bytes, seconds, is_deleted
) -> None:
    def refuse(_name, _size) -> None:
        refused.append(None)
        raise OSError(errno.ENOSPC, "no space")

    async def has_tried_often() -> bool:
        return len(refused) > 3

    await miss_entries(site)
    await run_once(site)
    refused = []
    monkeypatch.setattr(full_store, "LARGE_GAP_BYTES", large_bytes)
    monkeypatch.setattr(full_store, "REFUSED_SECONDS", seconds)
    before_each_put(monkeypatch, refuse)
    async with site.server():
        await (until_logged(site, "store is full, so") if is_deleted else until(has_tried_often))
    assert periods(site) == (2 if is_deleted else 1)


@pytest.mark.long
@pytest.mark.parametrize(("seconds", "left"), [(full_store.RECOUNT_SECONDS, 2), (0, 0)])
@pytest.mark.parametrize("deleter", ["the node", "another node"])
async def test_a_second_closed_gap_stays_until_the_store_can_have_noticed_a_deletion(
    site, monkeypatch, deleter, seconds, left
) -> None:
    def refuse(_name, _size) -> None:
        raise OSError(errno.EDQUOT, "quota exceeded")

    def survey_and_count(*arguments):
        found = survey(*arguments)
        listings.append(len({file.chain for file in found.backfills}))
        if deleter == "another node" and listings == [3]:
            for path in find_files(site.store, f"*/{min(found.backfills).chain}/*.backfill"):
                path.unlink()
        elif len(listings) == 2:
            monkeypatch.setattr(full_store, "LARGE_GAP_BYTES", 1)
        return found

    async def has_listed_often() -> bool:
        return len(listings) > 6

    for _ in range(2):
        await miss_entries(site)
        await run_once(site)
    listings = []
    monkeypatch.setattr(full_store, "survey", survey_and_count)
    monkeypatch.setattr(full_store, "REFUSED_SECONDS", 0)
    monkeypatch.setattr(full_store, "RECOUNT_SECONDS", seconds)
    before_each_put(monkeypatch, refuse)
    async with site.server():
        await until(has_listed_often)
    assert (listings[0], listings[-1]) == (3, left)


async def test_a_backfill_that_hangs_keeps_neither_space_nor_log(site, monkeypatch) -> None:
    def hang_after_the_first(name, _size) -> None:
        if name.endswith(".backfill") and backfills(site):
            may_arrive.wait()
        elif is_full and backfills(site):
            raise OSError(errno.ENOSPC, "no space")

    await miss_entries(site)
    is_full, may_arrive = False, threading.Event()
    monkeypatch.setattr(full_store, "LARGE_GAP_BYTES", 1)
    monkeypatch.setattr(writer, "RETENTION_WAIT_SECONDS", 3600)
    before_each_put(monkeypatch, hang_after_the_first)
    async with site.server(wal_retain_segments=0, snapshot_retain=1) as client:
        try:
            await wait_for_reason(client, "does not answer")
            await site.write(client, b"new")
            assert await client.ask(vtp.Save()) == vtp.Ok()
            is_full = True
            await site.write(client, b"newer")
        finally:
            may_arrive.set()
    assert site.exported() == {"k": "newer"}


async def test_a_directory_does_not_fill_the_gap_of_its_copy(site, monkeypatch) -> None:
    def deny_backfills(name, _size) -> None:
        if name.endswith(".backfill") and is_denied:
            raise PermissionError("denied")

    await run_once(site)
    shutil.copytree(site.path / "a", site.path / "copy", symlinks=True)
    for name, count in (("a", 3), ("copy", 1)):
        async with site.server(name, **NO_BACKUP) as client:
            for _ in range(count):
                time = await set_and_delete(site.running.server, client)
    is_denied = True
    before_each_put(monkeypatch, deny_backfills)
    await run_once(site, "copy")
    is_denied = False
    await run_once(site)
    assert "does not reach" in site.tool("export", "--to-time", time).stderr


async def test_verify_counts_backfills(site) -> None:
    await miss_entries(site)
    await run_once(site)
    assert backfills(site)
    assert f"its {len(stored(site, '*.*'))} files are intact" in site.tool("verify").stderr


async def test_an_older_snapshot_that_the_store_denies_only_keeps_its_gap(
    site, monkeypatch
) -> None:
    def get(store, name, real=DirectoryStore.get):
        if name in archived:
            raise PermissionError("the object is archived")
        return real(store, name)

    await miss_entries(site)
    await run_once(site)
    for name in backfills(site):
        (site.store / name).unlink()
    archived = stored(site, "*.base")
    monkeypatch.setattr(DirectoryStore, "get", get)
    async with site.server() as client:
        await site.write(client, b"new")

        async def has_all_entries() -> bool:
            return site.running.server.services.diagnostics.backup.has_all_entries()

        await until(has_all_entries)
        await wait_for_reason(client, "none")
    assert (site.exported(), periods(site)) == ({"k": "new"}, 2)


async def test_a_store_that_denies_backfills_still_gets_new_writes(site, monkeypatch) -> None:
    def deny_backfills(name, _size):
        if name.endswith(".backfill"):
            raise PermissionError("the policy allows only .base and .log")

    await miss_entries(site)
    before_each_put(monkeypatch, deny_backfills)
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
    assert site.tool("export", "--deleted-since", time, "--no-strict").exit_code != 0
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
    old = backfills(site)
    assert old

    async def are_gone() -> bool:
        return old.isdisjoint(backfills(site))

    async with site.server(backup_window_seconds=1):
        await until(are_gone)
