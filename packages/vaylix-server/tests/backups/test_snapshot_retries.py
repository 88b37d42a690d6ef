"""A server recovers by itself from a snapshot or an archive that has failed."""

import pytest

import vaylix_protocol as vtp
from support.backup_site import health, wait_for_reason
from support.local_cluster import until
from vaylix_server.settings import Settings
from vaylix_server.snapshots import snapshotter
from vaylix_server.testing import serve_in_memory


@pytest.mark.medium
@pytest.mark.parametrize(
    ("folder", "reason"), [("data/snapshots", "snapshot_failed"), ("archive", "retention_failed")]
)
async def test_a_failed_save_is_completed_after_the_repair(tmp_path, monkeypatch, folder, reason):
    monkeypatch.setattr(snapshotter, "RETRY_SECONDS", 0.01)
    archive, broken = tmp_path / "archive", tmp_path / folder
    archive.mkdir()
    settings = Settings(disable_auth=True, wal_archive_dir=archive, wal_retain_segments=0)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.handshake()
        aside = broken.rename(tmp_path / "aside")
        broken.write_text("a file is in the way")
        await client.ask_all([vtp.Set(b"key", b"value"), vtp.Save()])
        assert (await health(client))["reason"].startswith(reason)
        broken.unlink()
        aside.rename(broken)

        async def is_archived() -> bool:
            return any(archive.rglob("*.wal"))

        await until(is_archived)
        await wait_for_reason(client, "none")
        assert server.server.services.metrics.snapshots == 1


def test_the_pause_doubles_and_stays_below_a_minute():
    assert [*map(snapshotter._next_pause, (0, 10, 20, 40))] == [10, 20, 40, 40]
