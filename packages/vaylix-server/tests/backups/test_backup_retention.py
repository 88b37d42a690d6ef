"""Dumps and the archive do not fill the disk."""

from __future__ import annotations

import errno
import os
import shutil
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_protocol import Ok
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_storage import RealVfs

MIB = 1024 * 1024
DAY_SECONDS = 86_400


@pytest.fixture
def days(monkeypatch):
    """By how many days the time of dumps and snapshots is ahead, as the only item."""
    ahead = [0]
    monkeypatch.setattr(
        "vaylix_server.app.composition.wall_ms",
        lambda: int((time.time() + ahead[0] * DAY_SECONDS) * 1000),
    )
    return ahead


async def back_up(directory, days, *names, step=1, **settings):
    """Run a server for some dumps, a day apart; return the names that it lists then."""
    async with serve_in_memory(directory, Settings(**settings)) as server:
        client = await server.login()
        for name in names:
            days[0] += step
            assert await client.ask(vtp.BackupTo(name)) == Ok()
            assert isinstance(await client.ask(vtp.BackupVerifyFrom(name)), vtp.Entries)
        return [name.decode() for name, _ in (await client.ask(vtp.ShowBackups())).pairs]


async def test_the_newest_dumps_are_kept_across_restarts(tmp_path, days):
    assert await back_up(tmp_path, days, "z", "n/y", "x", backup_retain=2) == ["n/y", "x"]
    assert await back_up(tmp_path, days, "w", backup_retain=2) == ["w", "x"]
    assert len(list(tmp_path.rglob("*.manifest.json"))) == 2
    assert await back_up(tmp_path, days, "v") == ["v", "w", "x"]


@pytest.mark.medium
async def test_retention_removes_only_what_this_node_wrote_under_it(tmp_path, days):
    shared = tmp_path / "shared"
    await back_up(tmp_path / "a", days, "before", backup_dir=shared)
    await back_up(tmp_path / "b", days, "other", backup_dir=shared, backup_retain=1)
    await back_up(tmp_path / "a", days, "own", backup_dir=shared, backup_retain=1)
    for suffix in ("", ".manifest.json"):
        shutil.copy(shared / f"own{suffix}", shared / f"copy{suffix}")
    (shared / "notes").touch()
    kept = await back_up(tmp_path / "a", days, "new", backup_dir=shared, backup_retain=1)
    assert kept == ["before", "copy", "new", "notes", "other"]


async def test_a_new_dump_stays_although_the_clock_went_back(tmp_path, days):
    assert await back_up(tmp_path, days, "a", "b", step=-1, backup_retain=1) == ["b"]


@pytest.mark.medium
@pytest.mark.parametrize("error_days", [3000, -3000])
async def test_dumps_go_in_their_order_after_a_wrong_clock(tmp_path, days, error_days):
    await back_up(tmp_path, days, "a", backup_retain=2)
    await back_up(tmp_path, days, "b", step=error_days, backup_retain=2)
    assert await back_up(tmp_path, days, "c", step=-error_days, backup_retain=2) == ["b", "c"]
    assert await back_up(tmp_path, days, "d", backup_retain=2) == ["c", "d"]


async def test_damaged_and_stale_dumps_do_not_displace_the_last_good_one(tmp_path, days):
    await back_up(tmp_path, days, "old", "good", "damaged", backup_retain=3)
    damaged = tmp_path / "data/backups/damaged"
    damaged.write_bytes(damaged.read_bytes()[::-1])
    async with serve_in_memory(tmp_path, Settings(backup_retain=1)) as server:
        server.server.services.diagnostics.cluster_reason = lambda: "no_leader"
        commands = [vtp.MaintenanceOn(), vtp.BackupTo("stale")]
        assert await (await server.login()).ask_all(commands) == [Ok()] * 2
    assert await back_up(tmp_path, days) == ["good", "stale"]


async def test_retention_removes_the_partial_dump_of_a_crash(tmp_path, days):
    names = [f"crashed.{'0' * 16}.tmp", "notes.tmp", f"running.{'0' * 16}.tmp"]
    (backups := tmp_path / "backups").mkdir()
    for name in names:
        (backups / name).touch()
    for name in names[:2]:
        os.utime(backups / name, (0, 0))
    await back_up(tmp_path, days, "a", step=0, backup_dir=backups, backup_retain=1)
    assert sorted(path.name for path in backups.glob("*.tmp")) == names[1:]


def refuse(*_arguments, **_options):
    raise PermissionError(errno.EACCES, "Permission denied")


async def reason(client):
    return dict((await client.ask(vtp.Health())).pairs)[b"reason"].decode()


async def test_a_dump_that_cannot_be_removed_is_reported_and_fails_no_backup(tmp_path, monkeypatch):
    async with serve_in_memory(tmp_path, Settings(backup_retain=1)) as server:
        client = await server.login()
        with monkeypatch.context() as patch:
            patch.setattr(Path, "unlink", refuse)
            assert await client.ask_all([vtp.BackupTo("a"), vtp.BackupTo("b")]) == [Ok()] * 2
        assert "backup_retention_failed" in await reason(client)
        assert await client.ask(vtp.BackupTo("c")) == Ok()
        assert "backup_retention_failed" not in await reason(client)


async def test_dumps_and_uploads_leave_the_last_space_to_the_log(tmp_path, monkeypatch):
    backups = tmp_path / "data/backups"

    def usage(_path):
        # A tenth is the reserve.
        return 100 * MIB, 0, 12 * MIB - sum(path.stat().st_size for path in backups.iterdir())

    async with serve_in_memory(tmp_path) as server:
        monkeypatch.setattr(shutil, "disk_usage", usage)
        client = await server.login()
        await client.ask_all([vtp.Set(b"%d" % number, bytes(100_000)) for number in range(10)])
        assert await client.ask(vtp.BackupTo("a")) == Ok()
        before = {path: path.read_bytes() for path in backups.iterdir()}
        for name in ("a", "b"):
            refusal = await client.ask(vtp.BackupTo(name))
            assert (refusal.code, "kept for the log" in refusal.message) == ("SRV-004", True)
        for offset in range(0, 9_000_000, 1_000_000):
            reply = await client.ask(vtp.DumpUpload(offset, bytes(1_000_000)))
        assert "kept for the log" in reply.message
        assert {path: path.read_bytes() for path in backups.iterdir()} == before
        assert isinstance(await client.ask(vtp.DumpDownload(0)), vtp.Entries)


# The archive


def archiving(directory, seconds):
    settings = Settings(
        wal_archive_dir=directory / "archive",
        wal_archive_retain_seconds=seconds,
        wal_retain_segments=0,
        snapshot_retain=1,
    )
    return serve_in_memory(directory, settings)


async def save_daily(client, days, count):
    for _ in range(count):
        days[0] += 1
        for command in (vtp.Incr(b"n"), vtp.Incr(b"n"), vtp.Save()):
            assert not isinstance(await client.ask(command), vtp.ErrorReply)


def archived(directory, suffix):
    return sorted(
        (directory / "archive").rglob(f"*.{suffix}"),
        key=lambda path: int(path.stem.partition("-")[0]),
    )


@pytest.mark.parametrize(("seconds", "kept"), [(None, 5), (5 * DAY_SECONDS // 2, 3), (0, 1)])
async def test_the_archive_keeps_what_restores_its_window(tmp_path, days, seconds, kept):
    async with archiving(tmp_path, seconds) as server:
        await save_daily(await server.login(), days, 6)
    snapshots = archived(tmp_path, "snapshot")
    assert (len(snapshots), len(archived(tmp_path, "wal"))) == (kept, kept + (seconds is None))
    flags = [f"--source-dir={tmp_path}/data", f"--wal-archive-dir={tmp_path}/archive"]
    flags += [f"--target-dir={tmp_path}/new/data", f"--to-sequence={int(snapshots[0].stem) + 1}"]
    (tmp_path / "new").mkdir()
    result = CliRunner().invoke(root_command(), ["pitr", "restore", *flags])
    assert result.exit_code == 0, result.output
    async with serve_in_memory(tmp_path / "new") as server:
        reply = await (await server.login()).ask(vtp.Get(b"n"))
    assert int(reply.data) == 2 * (6 - kept) + 1


async def test_the_archive_keeps_its_window_after_a_wrong_clock(tmp_path, days):
    async with archiving(tmp_path, 7 * DAY_SECONDS) as server:
        client = await server.login()
        await save_daily(client, days, 2)
        needed = archived(tmp_path, "snapshot")
        for jump in (-3000, 3000):
            days[0] += jump
            await save_daily(client, days, 1)
        assert [path.exists() for path in needed] == [True]
        # A snapshot that is dated in the future must not stop retention.
        for jump in (3000, -3000, 10):
            days[0] += jump
            await save_daily(client, days, 1)
        assert len(archived(tmp_path, "snapshot")) == 1


async def test_a_damaged_snapshot_displaces_nothing_and_foreign_files_stay(tmp_path, days):
    async with archiving(tmp_path, 3 * DAY_SECONDS // 2) as server:
        client = await server.login()
        await save_daily(client, days, 3)
        good, damaged = archived(tmp_path, "snapshot")
        needed = archived(tmp_path, "wal")
        damaged.write_bytes(damaged.read_bytes()[:-40])
        foreign = good.with_stem("1")
        foreign.write_text("of somebody else")
        await save_daily(client, days, 1)
        assert all(path.exists() for path in (good, *needed))
        await save_daily(client, days, 1)
        assert [path.exists() for path in (good, damaged, foreign)] == [False, False, True]


async def test_the_log_is_shortened_although_the_archive_cannot_be(tmp_path, days, monkeypatch):
    unlink = RealVfs.unlink
    monkeypatch.setattr(
        RealVfs,
        "unlink",
        lambda vfs, path: refuse() if "archive" in path.parts else unlink(vfs, path),
    )
    async with archiving(tmp_path, 0) as server:
        client = await server.login()
        await save_daily(client, days, 3)
        assert "retention_failed" in await reason(client)
        assert not list((tmp_path / "data/wal").glob("[0-9]*-*.wal"))
