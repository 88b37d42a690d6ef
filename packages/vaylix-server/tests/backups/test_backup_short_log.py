"""A log that keeps no history leaves no gap in the backup, unless the store is slow."""

import threading

import pytest

import vaylix_protocol as vtp
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import until
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.upload import writer

pytestmark = pytest.mark.medium

# No upload is due by itself during a test.
SETTINGS = {"wal_retain_segments": 0, "backup_interval_seconds": 30}


@pytest.fixture(autouse=True)
def rare_uploads(site, monkeypatch):
    monkeypatch.setattr(writer, "_PERIOD_SHARE", 100)


async def write_after_the_first_upload(site, client) -> int:
    """Return a time at which the key has a value that is not uploaded yet."""
    await site.uploaded(0)
    assert await client.ask(vtp.Set(b"k", b"wanted")) == vtp.Ok()
    now_ms = site.running.server.services.write_path.read_time_ms
    time_ms = now_ms()

    async def has_passed() -> bool:
        return now_ms() > time_ms + 1

    await until(has_passed)
    assert await client.ask(vtp.Set(b"k", b"later")) == vtp.Ok()
    return time_ms


async def test_a_snapshot_removes_entries_only_after_their_upload(site) -> None:
    async with site.server(**SETTINGS) as client:
        time_ms = await write_after_the_first_upload(site, client)
        assert await client.ask(vtp.Save()) == vtp.Ok()
        assert not list(site.path.glob("a/**/wal/1-*.wal"))
    assert site.exported("--to-time", time_text(time_ms)) == {"k": "wanted"}


async def test_a_store_that_hangs_holds_up_no_snapshot(site, monkeypatch) -> None:
    monkeypatch.setattr(writer, "RETENTION_WAIT_SECONDS", 0.05)
    is_released = threading.Event()
    async with site.server(**SETTINGS) as client:
        await write_after_the_first_upload(site, client)
        site.fault = is_released.wait
        try:
            assert await client.ask(vtp.Save()) == vtp.Ok()
            assert not list(site.path.glob("a/**/wal/1-*.wal"))
        finally:
            is_released.set()
