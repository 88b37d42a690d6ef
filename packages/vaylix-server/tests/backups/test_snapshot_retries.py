"""A server recovers by itself from a snapshot or an archive that has failed."""

import asyncio
import os

import pytest

import vaylix_protocol as vtp
from support.backup_site import health, wait_for_reason
from support.faulty_volume import FaultyVolume
from support.local_cluster import until
from vaylix_server.settings import Settings
from vaylix_server.snapshots import disk_watch, snapshotter
from vaylix_server.testing import serve_in_memory
from vaylix_storage import RealVfs


@pytest.mark.medium
@pytest.mark.parametrize(
    ("folder", "reason"), [("data/snapshots", "snapshot_failed"), ("archive", "retention_failed")]
)
async def test_a_failed_save_is_completed_after_the_repair(tmp_path, monkeypatch, folder, reason):
    monkeypatch.setattr(snapshotter, "RETRY_SECONDS", 0.01)
    # If each failed SAVE doubled the pause, the retry would then take hours.
    monkeypatch.setattr(snapshotter, "_BACKOFF_MAX", 2**20)
    archive, broken = tmp_path / "archive", tmp_path / folder
    archive.mkdir()
    settings = Settings(disable_auth=True, wal_archive_dir=archive, wal_retain_segments=0)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.handshake()
        aside = broken.rename(tmp_path / "aside")
        broken.write_text("a file is in the way")
        for _ in range(20):
            await client.ask_all([vtp.Set(b"key", b"value"), vtp.Save()])
        assert (await health(client))["reason"].startswith(reason)
        broken.unlink()
        aside.rename(broken)

        async def is_archived() -> bool:
            return any(archive.rglob("*.wal"))

        await until(is_archived)
        await wait_for_reason(client, "none")
        assert server.server.services.metrics.snapshots == (
            1 if reason == "snapshot_failed" else 20
        )


@pytest.mark.medium
async def test_a_late_removal_of_log_does_not_postpone_the_next_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshotter, "RETRY_SECONDS", 0.01)
    archive = tmp_path / "archive"
    archive.mkdir()
    settings = Settings(
        disable_auth=True,
        wal_archive_dir=archive,
        wal_retain_segments=0,
        snapshot_wal_bytes=100_000,
    )
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.handshake()
        aside = archive.rename(tmp_path / "aside")
        archive.write_text("a file is in the way")
        assert await client.ask(vtp.Set(b"key", os.urandom(200_000))) == vtp.Ok()
        await client.ask(vtp.Save())
        assert (await health(client))["reason"].startswith("retention_failed")
        archive.unlink()
        aside.rename(archive)
        await wait_for_reason(client, "none")
        metrics = server.server.services.metrics
        count = metrics.snapshots
        await client.ask(vtp.Set(b"key", os.urandom(110_000)))

        async def has_new_snapshot() -> bool:
            return metrics.snapshots > count

        await until(has_new_snapshot)


@pytest.mark.medium
@pytest.mark.parametrize("repair", ["more space", "fewer keys"])
async def test_a_snapshot_that_did_not_fit_waits_for_a_repair(tmp_path, monkeypatch, repair):
    """Each attempt fills the disk, and a write at that moment would fail the log."""
    monkeypatch.setattr(snapshotter, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(disk_watch, "INTERVAL_SECONDS", 0.01)
    volume, created = FaultyVolume(tmp_path, monkeypatch), []
    create = RealVfs.create

    def note_creation(vfs, path):
        created.append(path)
        return create(vfs, path)

    async with serve_in_memory(tmp_path, Settings(disable_auth=True)) as server:
        client = await server.handshake()
        # These take 8 MB, and half of that in a snapshot.
        await client.ask_all(
            [vtp.Set(b"%d" % key, os.urandom(100_000) + bytes(100_000)) for key in range(40)]
        )
        volume.fill(3_000_000)
        assert "No space left" in (await client.ask(vtp.Save())).message
        monkeypatch.setattr(RealVfs, "create", note_creation)
        # Many pauses between retries pass.
        await asyncio.sleep(0.5)
        assert not created
        if repair == "more space":
            volume.fill(7_000_000)
        else:
            await client.ask(vtp.Clear())

        async def has_recovered() -> bool:
            return "snapshot_failed" not in (await health(client))["reason"]

        await until(has_recovered)


def test_the_pause_doubles_and_stays_below_a_minute():
    assert [*map(snapshotter._next_pause, (0, 10, 20, 40))] == [10, 20, 40, 40]
