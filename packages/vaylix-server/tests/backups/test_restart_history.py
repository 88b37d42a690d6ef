"""Restarts remove no history, and the log of a server that often restarts stays bounded."""

import re
import shutil
import time
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import LocalCluster, until
from vaylix_server.cli.tools import pitr
from vaylix_server.settings import Settings
from vaylix_server.snapshots import disk_watch, snapshotter
from vaylix_server.testing import serve_in_memory
from vaylix_storage import DiskSpace, RealVfs
from vaylix_storage.directory import _interim

pytestmark = pytest.mark.medium


@asynccontextmanager
async def running(path, **settings):
    """Run a server that finishes a due snapshot before it stops."""
    async with serve_in_memory(path, Settings(disable_auth=True, **settings)) as server:
        yield await server.handshake()
        taker = server.server.services.snapshotter
        taker.poll()

        async def is_idle() -> bool:
            return taker._task is None

        await until(is_idle)


async def write(client) -> None:
    assert await client.ask(vtp.Set(b"key", bytes(1000))) == vtp.Ok()


async def save(client, count: int = 1) -> None:
    for _ in range(count):
        await write(client)
        assert await client.ask(vtp.Save()) == vtp.Ok()


async def restart(path, count: int, **settings) -> None:
    for _ in range(count):
        async with running(path, **settings) as client:
            await write(client)


def earliest(data, *flags) -> int:
    done = CliRunner().invoke(pitr, ["inspect", f"--data-dir={data}", *flags])
    assert done.exit_code == 0, done.output
    return int(re.search(r"earliest_sequence=(\d+)", done.stdout)[1])


def snapshots(path) -> list[int]:
    return sorted(int(file.stem) for file in path.rglob("*.snapshot"))


@pytest.mark.parametrize(
    "setup", ["default", "archive", "ages", "backup", "no trigger", "interval"]
)
async def test_restarts_keep_the_recovery_window(site, setup) -> None:
    data, archive = site.path / "data", site.path / "archive"
    settings = {
        "default": {},
        "archive": {"wal_archive_dir": archive},
        "ages": {"wal_retain_seconds": 3600, "snapshot_retain_seconds": 3600},
        "backup": site.settings,
        "no trigger": {"snapshot_wal_bytes": 0},
        "interval": {"snapshot_interval_seconds": 3600},
    }[setup] | {"wal_retain_segments": 2}
    flags = [f"--wal-archive-dir={archive}"] if setup == "archive" else []
    # The window must not reach back to the first entry, with which any snapshot could go.
    async with running(site.path, **settings | {"wal_archive_retain_seconds": 0}) as client:
        await save(client, 5)
    before, regular = earliest(data, *flags), snapshots(data)
    await restart(site.path, 5, **settings)
    assert earliest(data, *flags) == before > 1
    # The next start has nothing to replay. An archive has got the earlier snapshots.
    earlier = [regular[-1] + 4] if setup == "archive" else regular
    assert snapshots(data) == [*earlier, regular[-1] + 5]


@pytest.mark.long
@pytest.mark.usefixtures("compared_nodes")
async def test_restarts_of_a_cluster_keep_the_recovery_window(tmp_path) -> None:
    cluster, windows = LocalCluster(tmp_path, wal_retain_segments=2), []
    for number in range(3):
        async with cluster:
            leader, *_ = await cluster.roles()
            for _ in range(0 if number else 4):
                await write(leader)
                for node in cluster.nodes:
                    assert await node.ask(vtp.Save()) == vtp.Ok()
        windows.append([earliest(node.settings.data_dir) for node in cluster.nodes])
    assert windows == 3 * windows[:1]


@pytest.mark.parametrize("is_killed", [False, True], ids=["stops", "kills"])
async def test_the_segments_of_restarts_count_by_their_size(tmp_path, is_killed) -> None:
    path = tmp_path
    async with running(path, wal_retain_segments=2) as client:
        await save(client, 4)
    base = snapshots(path)[-1]
    for number in range(4):
        async with running(path, wal_retain_segments=2) as client:
            await write(client)
            if is_killed:
                data, path = path / "data", tmp_path / str(number)
                shutil.copytree(data, path / "data", ignore=shutil.ignore_patterns("*.sock"))
    async with running(path, wal_retain_segments=2) as client:
        await save(client)
    assert earliest(path / "data") == base


@pytest.mark.parametrize("trigger", [0, 4096])
async def test_the_size_of_the_log_is_bounded_across_restarts(tmp_path, trigger) -> None:
    await restart(tmp_path, 12, snapshot_wal_bytes=trigger, wal_retain_bytes=4096)
    assert sum(file.stat().st_size for file in tmp_path.rglob("*.wal")) < 3 * 4096


@pytest.mark.parametrize("kept", [0, 1])
async def test_stops_move_the_log_beyond_retention_to_the_archive(tmp_path, kept) -> None:
    archive = tmp_path / "archive"
    await restart(tmp_path, 3, wal_archive_dir=archive, wal_retain_segments=kept)
    assert len([*archive.rglob("*.wal")]) == 3 - kept
    assert earliest(tmp_path / "data", f"--wal-archive-dir={archive}") <= 1


@pytest.fixture
def pass_hours(monkeypatch):
    """Return a function that advances the wall clock."""

    def advance(hours) -> None:
        time_ns = time.time_ns
        monkeypatch.setattr(time, "time_ns", lambda: time_ns() + hours * 3600 * 10**9)

    return advance


async def test_stops_alone_keep_the_log_near_its_age_limit(tmp_path, pass_hours) -> None:
    for _ in range(12):
        await restart(tmp_path, 1, wal_retain_seconds=int(2.5 * 3600))
        # One write in each hour: the whole window can be restored, and little before it.
        latest = snapshots(tmp_path)[-1]
        assert latest - 7 <= earliest(tmp_path / "data") <= max(1, latest - 3)
        assert len([*tmp_path.rglob("[0-9]*.wal")]) <= 6
        pass_hours(1)


async def test_a_stop_removes_only_the_snapshots_beyond_the_age_limit(tmp_path, pass_hours) -> None:
    for _ in range(2):
        async with running(tmp_path) as client:
            await save(client)
        pass_hours(2)
    _, recent = snapshots(tmp_path)
    await restart(tmp_path, 3, snapshot_retain_seconds=3 * 3600)
    assert snapshots(tmp_path) == [recent, recent + 3]


@pytest.mark.parametrize("last_act", [write, save])
async def test_the_last_stop_replaces_an_expired_base(tmp_path, pass_hours, last_act) -> None:
    settings = {"snapshot_retain_seconds": 3 * 3600, "wal_retain_segments": 2}
    async with running(tmp_path, **settings) as client:
        await save(client, 4)
    pass_hours(2)
    await restart(tmp_path, 1, **settings)
    last_stop = snapshots(tmp_path)[-1]
    pass_hours(2)
    async with running(tmp_path, **settings) as client:
        await last_act(client)
    assert snapshots(tmp_path) == [last_stop, last_stop + 1]
    assert earliest(tmp_path / "data") == last_stop


async def test_a_stop_without_a_new_entry_removes_nothing(tmp_path, pass_hours) -> None:
    await restart(tmp_path, 2, wal_retain_seconds=3600)
    before = earliest(tmp_path / "data")
    pass_hours(2)
    async with running(tmp_path, wal_retain_seconds=3600):
        pass
    assert earliest(tmp_path / "data") == before


async def test_stops_alone_keep_the_archive_at_its_age_limit(tmp_path, pass_hours) -> None:
    archive = tmp_path / "archive"
    settings = {"wal_archive_dir": archive, "wal_archive_retain_seconds": int(3.5 * 3600)}
    for _ in range(9):
        pass_hours(1)
        await restart(tmp_path, 1, wal_retain_segments=1, **settings)
    base = snapshots(tmp_path)[-1] - 4
    await restart(tmp_path, 4, wal_retain_segments=1, **settings)
    assert earliest(tmp_path / "data", f"--wal-archive-dir={archive}") == base


async def test_the_interval_counts_across_restarts(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(snapshotter, "START_DELAY_SECONDS", 0)

    async def has_removed_history() -> bool:
        await restart(tmp_path, 1, snapshot_interval_seconds=1, wal_retain_segments=0)
        return earliest(tmp_path / "data") > 1

    await until(has_removed_history)


async def test_many_segments_of_restarts_go_unless_they_are_recent(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(snapshotter, "RESTART_SEGMENTS_MAX", 2)
    monkeypatch.setattr(_interim, "TINY_SEGMENTS_MAX", 4)
    await restart(tmp_path, 9, wal_retain_segments=1)
    assert len([*tmp_path.rglob("[0-9]*.wal")]) == 9
    monkeypatch.setattr(snapshotter, "_RESTART_SEGMENTS_SECONDS", 0)
    async with running(tmp_path, wal_retain_segments=1):
        pass
    assert len([*tmp_path.rglob("[0-9]*.wal")]) == 1 + 4


@pytest.mark.parametrize("saves", [0, 1])
async def test_the_window_grows_again_after_a_full_disk(tmp_path, monkeypatch, saves) -> None:
    async with running(tmp_path) as client:
        await save(client)
        await write(client)
        await write(client)
    interim = snapshots(tmp_path)[-1]

    async def is_history_removed() -> bool:
        return not any(tmp_path.glob(f"data/wal/[0-9]*-{interim}.wal"))

    assert not await is_history_removed()
    monkeypatch.setattr(disk_watch, "INTERVAL_SECONDS", 0.0)
    async with running(tmp_path) as client:
        with monkeypatch.context() as full:
            full.setattr(RealVfs, "disk_space", lambda *_: DiskSpace(10**9, 10**7))
            await until(is_history_removed)
        await save(client, saves)
    await restart(tmp_path, 3)
    assert earliest(tmp_path / "data") == interim
    assert len(snapshots(tmp_path)) == 3


async def test_a_stop_leaves_no_extra_snapshot_on_a_nearly_full_disk(tmp_path, monkeypatch) -> None:
    async with running(tmp_path) as client:
        await save(client, 2)
    monkeypatch.setattr(RealVfs, "disk_space", lambda *_: DiskSpace(10**9, 10**7))
    await restart(tmp_path, 1)
    assert len(snapshots(tmp_path)) == 2
