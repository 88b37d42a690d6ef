"""Many small batches cause interim snapshots, which shorten a start and nothing else."""

from __future__ import annotations

import asyncio
import json
import resource
import shutil
import sys
from asyncio.subprocess import PIPE
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from vaylix_server.cli.tools import pitr, storage
from vaylix_server.settings import Settings
from vaylix_server.snapshots import disk_watch, snapshotter
from vaylix_server.testing import serve_in_memory
from vaylix_storage import DiskSpace, RealVfs

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.medium

# An interim snapshot is due after so many batches, a regular one after about six times as many.
BATCHES = 32
SETTINGS = Settings(disable_auth=True, snapshot_wal_bytes=BATCHES * 1024)


@pytest.fixture(autouse=True)
def few_batches(monkeypatch):
    monkeypatch.setattr(snapshotter, "_REPLAY_BYTES", BATCHES * 1024)


class Running:
    """A server whose due snapshots are taken before the next write."""

    def __init__(self, server, client) -> None:
        self.services = server.services
        self.ask = client.ask
        self.data = self.services.settings.data_dir

    async def settle(self) -> None:
        self.services.snapshotter.poll()
        while self.services.snapshotter._task is not None:
            await asyncio.sleep(0.001)

    async def write(self, count: int, value: bytes = bytes(64)) -> None:
        for _ in range(count):
            assert await self.ask(vtp.Set(b"key", value)) == vtp.Ok()
            await self.settle()

    async def info(self, name: str) -> int:
        return int(dict((await self.ask(vtp.Info())).pairs)[name.encode()])

    async def to_replay(self) -> int:
        return await self.info("storage.last_applied_sequence") - max([0, *indexes(self.data)])

    def kill(self, target: Path) -> Path:
        """Copy the files as a kill would leave them."""
        sockets = shutil.ignore_patterns("*.sock")
        shutil.copytree(self.data, target / "data", symlinks=True, ignore=sockets)
        return target


@asynccontextmanager
async def running(path: Path, **settings):
    async with serve_in_memory(path, replace(SETTINGS, **settings)) as server:
        yield Running(server.server, await server.handshake())


def indexes(path: Path) -> list[int]:
    return sorted(int(file.stem) for file in path.rglob("*.snapshot"))


async def test_a_kill_leaves_few_batches_to_replay(tmp_path):
    async with running(tmp_path) as server:
        for _ in range(3 * BATCHES + 5):
            await server.write(1)
            assert await server.to_replay() < BATCHES
        assert server.services.metrics.snapshots == 3
        assert await server.ask(vtp.Incr(b"n")) == vtp.Integer(1)
        killed = server.kill(tmp_path / "killed")
    verified = CliRunner().invoke(storage, ["verify", f"--data-dir={killed / 'data'}"])
    assert (verified.exit_code, "interim" in verified.output) == (0, False)
    async with running(killed) as server:
        assert await server.ask(vtp.Incr(b"n")) == vtp.Integer(2)


async def test_batches_count_that_a_start_has_replayed(tmp_path):
    async with running(tmp_path, snapshot_wal_bytes=0) as server:
        await server.write(2 * BATCHES)
        assert indexes(server.data) == []
        killed = server.kill(tmp_path / "killed")
    async with running(killed) as server:

        async def has_nothing_to_replay() -> bool:
            return await server.to_replay() == 0

        await until(has_nothing_to_replay)


@pytest.mark.parametrize(("times", "batches"), [(0.5, BATCHES), (8, BATCHES), (16, 2 * BATCHES)])
async def test_only_a_large_log_bound_changes_the_number_of_batches(tmp_path, times, batches):
    async with running(tmp_path, snapshot_wal_bytes=int(times * BATCHES * 1024)) as server:
        await server.write(1)
        assert await server.ask(vtp.Save()) == vtp.Ok()
        await server.write(batches - 1)
        assert await server.to_replay() == batches - 1
        await server.write(1)
        assert await server.to_replay() == 0


async def test_large_data_wait_for_a_replay_that_costs_as_much_as_loading_them(tmp_path):
    async with running(tmp_path) as server:
        await server.write(1)
        assert await server.ask(vtp.Set(b"large", bytes(2 * BATCHES * 1024))) == vtp.Ok()
        assert await server.ask(vtp.Save()) == vtp.Ok()
        await server.write(2 * BATCHES)
        assert await server.to_replay() == 2 * BATCHES
        await server.write(1)
        assert await server.to_replay() == 0


async def test_a_disk_without_spare_space_gets_no_interim_snapshot(tmp_path, monkeypatch):
    free = DiskSpace(10**9, SETTINGS.snapshot_wal_bytes + 50)
    monkeypatch.setattr(RealVfs, "disk_space", lambda *_: free)
    monkeypatch.setattr(disk_watch, "INTERVAL_SECONDS", 0.0)
    async with running(tmp_path) as server:
        await server.write(2 * BATCHES)
        assert indexes(server.data) == []


@pytest.mark.parametrize("segments", [0, 3])
async def test_history_and_archive_are_those_of_a_server_without_interim_snapshots(
    tmp_path, segments
):
    async def history(name: str, **settings) -> list[object]:
        archive, seen = tmp_path / f"{name}.archive", []
        settings |= {"wal_archive_dir": archive, "wal_retain_segments": segments}
        path = tmp_path / name
        for number in range(4):
            async with running(path, **settings) as server:
                # In odd rounds SAVE finds an interim snapshot that holds everything.
                await server.write(2 * BATCHES + (number + 1) % 2)
                seen.append(await server.info("persistence.oldest_retained_sequence"))
                assert await server.ask(vtp.Save()) == vtp.Ok()
                oldest = await server.info("persistence.oldest_retained_sequence")
                seen += [oldest, indexes(server.data), indexes(archive)]
                assert server.services.metrics.snapshots >= (2 if name == "with" else 1)
        return seen

    assert await history("with") == await history("without", snapshot_wal_bytes=0)


async def test_short_segments_count_by_their_size(tmp_path):
    size = 16 * 1024
    async with running(tmp_path, wal_segment_size_bytes=size, wal_retain_segments=2) as server:
        await server.write(16 * BATCHES)
        assert await server.ask(vtp.Save()) == vtp.Ok()
        assert size < await server.info("persistence.wal_size_bytes") < 2.2 * size


async def test_short_segments_between_full_ones_count_by_their_size(tmp_path):
    async def kept_bytes(name: str, **settings) -> int:
        # Interim snapshots are a little more than a segment apart.
        settings |= {"wal_segment_size_bytes": 5000, "wal_retain_segments": 6}
        async with running(tmp_path / name, **settings) as server:
            await server.write(8 * BATCHES)
            assert await server.ask(vtp.Save()) == vtp.Ok()
            assert await server.info("persistence.oldest_retained_sequence") > 1
            return await server.info("persistence.wal_size_bytes")

    with_interim = await kept_bytes("with", snapshot_wal_bytes=8 * BATCHES * 1024)
    assert await kept_bytes("without", snapshot_wal_bytes=0) <= with_interim < 7 * 5000


async def test_kills_neither_postpone_a_regular_snapshot_nor_make_an_interim_one_count(tmp_path):
    path, regular = tmp_path, set()
    for number in range(10):
        async with running(path, snapshot_retain=100) as server:
            await server.write(BATCHES + 5)
            interim = json.loads((server.data / "interim.json").read_text())
            regular = set(indexes(server.data)) - set(interim)
            assert len(indexes(server.data)) <= len(regular) + 1
            log_bytes = await server.info("persistence.wal_size_bytes")
            path = server.kill(tmp_path / str(number))
    assert len(regular) == log_bytes // SETTINGS.snapshot_wal_bytes > 0


@pytest.mark.parametrize("content", [None, b"", b'{"a":1}'], ids=["lost", "empty", "foreign"])
async def test_without_the_list_an_interim_snapshot_counts_as_a_regular_one(tmp_path, content):
    async with running(tmp_path) as server:
        await server.write(BATCHES + 5)
        killed, before = server.kill(tmp_path / "killed"), indexes(server.data)
    (killed / "data" / "interim.json").unlink()
    if content is not None:
        (killed / "data" / "interim.json").write_bytes(content)
    async with running(killed) as server:
        assert await server.ask(vtp.Save()) == vtp.Ok()
        assert indexes(server.data)[:-1] == before != []


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "damaged"])
async def test_a_repair_drops_a_bad_interim_snapshot_and_loses_nothing(tmp_path, is_lost):
    async with running(tmp_path, wal_retain_segments=0) as server:
        assert await server.ask(vtp.Incr(b"n")) == vtp.Integer(1)
        assert await server.ask(vtp.Save()) == vtp.Ok()
        assert await server.ask(vtp.Incr(b"n")) == vtp.Integer(2)
        await server.write(2 * BATCHES + 5)
        data = server.kill(tmp_path / "killed") / "data"
    interim = data / "snapshots" / f"{indexes(data)[1]}.snapshot"
    if is_lost:
        interim.unlink()
    else:
        interim.write_bytes(interim.read_bytes()[:-9] + bytes(9))
    result = CliRunner().invoke(storage, ["repair", f"--data-dir={data}", "--yes"])
    assert (result.exit_code, "no data are lost" in result.output) == (0, True), result.output
    async with running(data.parent) as server:
        assert await server.ask(vtp.Incr(b"n")) == vtp.Integer(3)


async def test_a_backend_that_does_not_offer_them_gets_no_interim_snapshots(tmp_path):
    async with running(tmp_path, storage_backend="memory") as server:
        await server.write(2 * BATCHES)
        assert server.services.metrics.snapshots == 0


async def test_a_copy_knows_its_interim_snapshot(tmp_path):
    async with running(tmp_path) as server:
        await server.write(BATCHES + 5)
        words = ["copy", f"--data-dir={server.data}", f"--target-dir={tmp_path / 'copy/data'}"]
        (tmp_path / "copy").mkdir()
        assert CliRunner().invoke(storage, words).exit_code == 0
    async with running(tmp_path / "copy") as server:
        assert await server.ask(vtp.Save()) == vtp.Ok()
        assert len(indexes(server.data)) == 1


@pytest.mark.long
async def test_a_tool_reads_more_segments_than_it_may_open(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshotter, "_REPLAY_BYTES", 1024)
    async with running(tmp_path, snapshot_wal_bytes=8 * 1024) as server:
        await server.write(70)
        assert await server.info("persistence.wal_segment_count") > 64
        limited = ["sh", "-c", 'ulimit -n 64 && exec "$@"', "sh", sys.executable, "-m"]
        for verb in (["verify", "--live"], ["copy", f"--target-dir={tmp_path / 'copy'}"]):
            words = ["vaylix_server", "storage", *verb, f"--data-dir={server.data}"]
            tool = await asyncio.create_subprocess_exec(*limited, *words)
            assert await tool.wait() == 0


@pytest.mark.skipif(sys.platform == "darwin", reason="its hard limit cannot be reached")
async def test_a_tool_may_open_as_many_files_as_the_hard_limit_allows(tmp_path):
    async with running(tmp_path) as server:
        hard = min(resource.getrlimit(resource.RLIMIT_NOFILE)[1], 20_000)
        program = (
            "import atexit, resource, runpy\n"
            f"resource.setrlimit(resource.RLIMIT_NOFILE, (64, {hard}))\n"
            "atexit.register(lambda: print(resource.getrlimit(resource.RLIMIT_NOFILE)[0]))\n"
            "runpy.run_module('vaylix_server', run_name='__main__')"
        )
        words = ["-c", program, "storage", "verify", "--live", f"--data-dir={server.data}"]
        tool = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=PIPE)
        assert int((await tool.communicate())[0].split()[-1]) == hard


async def test_a_recovery_reaches_back_beyond_interim_snapshots(tmp_path):
    async with running(tmp_path, snapshot_retain=1, wal_retain_segments=0) as server:
        assert await server.ask(vtp.Save()) == vtp.Ok()
        await server.write(1, b"early")
        early = await server.info("storage.last_applied_sequence")
        await server.write(3 * BATCHES)
        source = server.kill(tmp_path / "killed") / "data"
    target = tmp_path / "restored" / "data"
    words = [
        "restore",
        f"--source-dir={source}",
        f"--target-dir={target}",
        f"--to-sequence={early}",
    ]
    result = CliRunner().invoke(pitr, words)
    assert result.exit_code == 0, result.output
    async with running(target.parent) as server:
        assert await server.ask(vtp.Get(b"key")) == vtp.Value(b"early")


async def test_the_continuous_backup_uploads_no_interim_snapshot(tmp_path):
    (key := tmp_path / "backup.key").write_text("ab" * 32)
    (store := tmp_path / "store").mkdir()
    async with running(tmp_path, backup_url=str(store), backup_key_file=key) as server:

        async def has_begun() -> bool:
            return any(store.rglob("*.base"))

        await until(has_begun)
        await server.write(3 * BATCHES)
        assert server.services.metrics.snapshots >= 3
    assert len(list(store.rglob("*.base"))) == 1


@pytest.mark.usefixtures("compared_nodes")
async def test_a_follower_catches_up_from_the_log_before_interim_snapshots(tmp_path):
    settings = {"snapshot_wal_bytes": SETTINGS.snapshot_wal_bytes, "wal_retain_segments": 0}
    async with LocalCluster(tmp_path, **settings) as cluster:
        leader, follower, absent = await cluster.roles()
        await absent.stop()
        before = indexes(absent.settings.data_dir)
        await Running(leader.server, leader.client).write(3 * BATCHES)
        for node in (leader, follower):
            server = Running(node.server, node.client)
            await server.settle()
            assert node.server.services.metrics.snapshots >= 1
            assert await server.info("persistence.oldest_retained_sequence") == 1
        await absent.start()

        async def has_the_key() -> bool:
            return await absent.ask(vtp.Get(b"key")) == vtp.Value(bytes(64))

        await until(has_the_key)
        sent = set(indexes(leader.settings.data_dir)) - set(before)
        assert sent.isdisjoint(indexes(absent.settings.data_dir))


async def test_an_interim_snapshot_ends_no_tiny_segment(tmp_path):
    # As with edits of a large hash, a snapshot is due after a few bytes of log.
    async with running(tmp_path, snapshot_wal_bytes=128 * 4096) as server:
        for _ in range(60):
            server.services.snapshotter._machine.replay_bytes = 2**20
            await server.write(1)
        assert server.services.metrics.snapshots >= 60
        count = await server.info("persistence.wal_segment_count")
        assert 1 < count <= 1 + await server.info("persistence.wal_size_bytes") // 4096
        assert len(json.loads((server.data / "interim.json").read_text())) <= count + 1
        assert await server.ask(vtp.Incr(b"n")) == vtp.Integer(1)
        killed = server.kill(tmp_path / "killed")
    async with running(killed) as server:
        assert await server.ask(vtp.Incr(b"n")) == vtp.Integer(2)


@pytest.mark.parametrize("later_writes", [0, 1])
async def test_a_segment_that_only_a_regular_snapshot_has_ended_counts(tmp_path, later_writes):
    async with running(tmp_path, snapshot_wal_bytes=2**20, wal_retain_segments=2) as server:
        for _ in range(5):
            await server.write(1)
            server.services.snapshotter._machine.replay_bytes = 2**20
            await server.settle()
            await server.write(later_writes)
            assert await server.ask(vtp.Save()) == vtp.Ok()
        assert await server.info("persistence.wal_segment_count") == 3


@pytest.mark.parametrize("saves", [(0, 1), (1, 1), (0, 3)], ids=str)
async def test_retention_by_age_keeps_the_base_of_its_window(tmp_path, saves):
    async def save(count: int) -> None:
        for _ in range(count):
            await server.write(1)
            assert await server.ask(vtp.Save()) == vtp.Ok()

    async with running(tmp_path, wal_retain_seconds=1) as server:
        await save(saves[0])
        await server.write(BATCHES + 5)
        await asyncio.sleep(1.1)
        await server.write(1, b"wanted")
        wanted = await server.info("storage.last_applied_sequence")
        await save(saves[1])
        source = server.kill(tmp_path / "killed") / "data"
    target = tmp_path / "restored" / "data"
    words = [f"--source-dir={source}", f"--target-dir={target}", f"--to-sequence={wanted}"]
    result = CliRunner().invoke(pitr, ["restore", *words])
    assert result.exit_code == 0, result.output
    async with running(target.parent) as server:
        assert await server.ask(vtp.Get(b"key")) == vtp.Value(b"wanted")
