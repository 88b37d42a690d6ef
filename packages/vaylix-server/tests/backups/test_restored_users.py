"""A restore to an earlier point names the later changes of users that it undoes."""

from __future__ import annotations

import asyncio
import re
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from vaylix_protocol.times import time_text
from vaylix_server.access import AccessState, Grant, Permission, Role, User
from vaylix_server.backups.continuous.files import BackupFiles, StoreError
from vaylix_server.cli import tools
from vaylix_server.cli.tools import _backup_restore
from vaylix_server.state.user_replay import undone_changes

pytestmark = pytest.mark.medium
BEFORE = [
    *(vtp.CreateUser(name, "Old-Secret-1234") for name in ("eve", "web", "same")),
    *(vtp.CreateRole(name) for name in ("app", "old")),
    *(vtp.GrantRole(name, "web") for name in ("app", "old")),
    vtp.GrantPermission("read", "a/*", "app"),
]
AFTER = [
    vtp.DropUser("eve"),
    vtp.AlterUserPassword("web", "New-Secret-5678"),
    vtp.DropRole("old"),
    vtp.RevokeRole("app", "web"),
    vtp.RevokePermission("read", "a/*", "app"),
    vtp.CreateRole("new"),
    vtp.GrantRole("new", "same"),
]
NAMED = [
    "  dropped users: 'eve'",
    "  changed passwords: 'web'",
    "  dropped roles: 'old'",
    "  revoked roles: 'app' from 'web'",
    "  revoked grants: 'read on a/*' from 'app'",
]
UNKNOWN = "later changes of users are unknown"


@asynccontextmanager
async def serve(site, name="a"):
    async with site.server(name, disable_auth=False) as client:
        await client.ask(vtp.Auth("vaylix", "vaylix"))
        yield client


async def change_users(site, *, restarts: int = 0) -> tuple[str, str]:
    """Return a time before the changes of `AFTER`, and one after them."""
    async with serve(site) as client:
        assert set(await client.ask_all(BEFORE)) == {vtp.Ok()}
        before_ms = await site.write(client, b"1")
        await site.uploaded(before_ms + 1)
        assert set(await client.ask_all(AFTER)) == {vtp.Ok()}
        after_ms = await site.write(client, b"2")
        await site.uploaded(after_ms + 1)
        await site.write(client, b"3")
    for _ in range(restarts):
        async with serve(site) as client:
            await site.write(client, b"4")
    return time_text(before_ms), time_text(after_ms)


def pitr(site, *flags):
    source, target = site.path / "a" / "data", site.path / "new"
    words = ("restore", "--source-dir", source, "--target-dir", target, "--force", *flags)
    return CliRunner().invoke(tools.pitr, list(map(str, words)), catch_exceptions=False)


def named(done) -> list[str]:
    assert done.exit_code == 0, done.stderr
    return [line for line in done.stderr.splitlines() if line.startswith("  ")]


@pytest.mark.parametrize("restarts", [0, 1])
async def test_each_restore_names_the_access_that_it_gives_back(site, restarts) -> None:
    before, after = await change_users(site, restarts=restarts)
    for restore in (site.restore, lambda *flags: pitr(site, *flags)):
        done = restore("--strict", "--to-time", before)
        assert (named(done), UNKNOWN in done.stderr) == (NAMED, False)
        assert "warning" not in restore("--to-time", after).stderr
    assert "warning" not in site.restore().stderr
    assert named(pitr(site, "--dry-run", "--to-time", before)) == NAMED


async def test_a_second_restore_says_that_it_lacks_the_changes_since_the_first(site) -> None:
    before, _ = await change_users(site)
    (database,) = re.findall(r"database=(\S+)", site.restore().stdout)
    assert UNKNOWN not in site.restore("--to-time", before, name="b").stderr
    async with serve(site, "b") as client:
        assert await client.ask(vtp.DropUser("same")) == vtp.Ok()
        await site.write(client, b"4")
    done = site.restore("--to-time", before, "--database", database)
    assert (named(done), UNKNOWN in done.stderr) == (NAMED, True)


async def test_a_restore_to_an_entry_names_only_the_changes_after_that_entry(site) -> None:
    async with serve(site) as client:
        await client.ask_all([vtp.CreateRole(name) for name in "abc"])
        await client.ask_all([vtp.DropRole(name) for name in "abc"])
    report = CliRunner().invoke(
        tools.pitr, ["inspect", "--data-dir", str(site.path / "a" / "data")]
    )
    last = int(re.findall(r"latest_sequence=(\d+)", report.stdout)[0])
    assert named(pitr(site, "--to-sequence", last - 2)) == ["  dropped roles: 'b', 'c'"]


@pytest.mark.parametrize("is_missing", [False, True])
async def test_a_later_file_that_cannot_be_read_fails_no_restore(site, is_missing) -> None:
    before, _ = await change_users(site)
    async with serve(site) as client:
        await site.write(client, b"4")
    newest = max(site.store.rglob("*.log"), key=lambda path: path.stat().st_mtime_ns).parent
    for base in (path for path in newest.iterdir() if path.suffix != ".log"):
        base.unlink() if is_missing else base.write_bytes(bytes(base.stat().st_size))
    done = site.restore("--strict", "--to-time", before)
    assert (done.exit_code, UNKNOWN in done.stderr) == (0, True), done.stderr


async def test_a_store_that_fails_after_the_restore_is_not_waited_for(site, monkeypatch) -> None:
    before, _ = await change_users(site, restarts=1)
    download = BackupFiles.download

    def fail_later(files, file):
        if (site.path / "restored" / "data").exists():
            raise StoreError("the store is gone")
        return download(files, file)

    monkeypatch.setattr(BackupFiles, "download", fail_later)
    monkeypatch.setattr(_backup_restore, "LATER_USERS_SECONDS", 0.0)
    async with asyncio.timeout(60):
        done = await asyncio.to_thread(site.restore, "--to-time", before)
    assert (done.exit_code, UNKNOWN in done.stderr) == (0, True), done.stderr


def test_names_cannot_control_a_terminal() -> None:
    name = "a\x1b[2J\n\u202e\x9b"
    role = Role(frozenset({Grant(Permission.READ, name)}))
    restored = AccessState(users={name: User("hash", frozenset())}, roles={name: role})
    lines = undone_changes(restored, AccessState(roles={name: Role(frozenset())}), is_complete=True)
    assert len(lines) == 3
    assert all(map(str.isprintable, lines))
