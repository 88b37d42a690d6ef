"""`backup restore` and `export` say how far they reach, and fail if writes may be missing."""

from __future__ import annotations

import asyncio
import os
import subprocess

import pytest

import vaylix_protocol as vtp
from support.backup_parents import cluster_of_one, write
from support.backup_site import back_up, lines_in, wait_for_reason
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from vaylix_protocol.reach import describe_reach
from vaylix_protocol.times import parse_time, time_text
from vaylix_server.backups.continuous import files
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery import shortfalls, waiting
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
    for done in (site.restore(*flags), site.tool("export", *flags)):
        assert (done.exit_code, "warning" in done.stderr) == (0, False), done.stderr


def assert_fails(site, text: str, *flags) -> list[str]:
    """Check that the commands fail, and leave the target alone; return a line that restores."""
    assert site.restore("--no-strict", *flags).exit_code == 0
    done = site.tool("export", *flags)
    assert (done.exit_code, text in done.stderr) == (1, True), done.stderr
    assert site.exported(*lines_in(done)[-1]) == site.exported("--no-strict", *flags)
    parent = site.path / "restored"
    before = sorted(parent.rglob("*"))
    for target in ("new", "data"):
        done = site.tool("restore", "--target-dir", parent / target, "--force", *flags)
        assert (done.exit_code, text in done.stderr) == (1, True)
    assert sorted(parent.rglob("*")) == before
    return lines_in(done)[-1]


async def test_each_restore_and_export_has_one_line_with_the_time_that_it_reaches(site) -> None:
    zero_ms = await back_up(site, [b"a"], (10, c.Del((b"a",))))
    since = "--deleted-since", time_text(zero_ms), "--no-strict"
    for flags, time_ms in (
        ((), zero_ms + 10**7),
        (("--to-time", time_text(zero_ms + 20)), zero_ms + 20),
    ):
        exports = site.tool("export", *flags), site.tool("export", *since, *flags)
        for done in (site.restore(*flags), *exports):
            assert done.stderr.splitlines().count(describe_reach(time_ms)) == 1
            assert "reaches" not in done.stdout


async def test_a_recovery_hours_after_the_loss_of_a_server_succeeds(site, monkeypatch) -> None:
    await lose_server(site)
    pass_time(monkeypatch, 23)
    assert_passes(site)


async def test_a_backup_that_ended_with_a_stop_days_ago_fails_and_prints_a_line_that_works(
    site, monkeypatch
) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    pass_time(monkeypatch, 25)
    assert await site.restored_value(*assert_fails(site, "over a day old")) == b"1"


async def test_the_line_for_a_backup_that_broke_off_has_the_writes_of_its_last_millisecond(
    site, monkeypatch
) -> None:
    last_ms = 10**7 + 1
    last_ms += await back_up(site, [b"a"], (last_ms, c.MSet(((b"k", b"last"),))), is_lost=True)
    pass_time(monkeypatch, 25)
    line = assert_fails(site, "over a day old")
    assert time_text(last_ms) in line
    assert await site.restored_value(*line) == b"last"
    (line,) = lines_in(site.restore("--to-time", time_text(last_ms + 1)))
    assert await site.restored_value(*line) == b"last"


async def test_the_line_for_an_export_of_the_newest_state_keeps_its_locks(site, monkeypatch):
    await back_up(site, [b"a"], (10, c.SetTyped(b"lock", b"0" * 32 + b":", 0, 2**60)))
    pass_time(monkeypatch, 25)
    (line,) = lines_in(site.tool("export"))
    assert site.exported(*line).keys() == {"a", "lock"}


async def test_a_line_has_no_relative_time(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
        await site.write(client, b"2")
    first = site.tool("list").stdout.split()[4]
    ago_ms = source.wall_ms() - parse_time(first, 0) - 20
    for line in lines_in(site.tool("export", f"--deleted-since={ago_ms}ms ago")):
        assert "ago" not in " ".join(line)


@pytest.mark.parametrize("prefix", ["tab\t/", "line\n", "é \udcff'\\", "redis://u:secret@h/"])
async def test_a_line_keeps_an_odd_prefix_or_cannot_run(site, monkeypatch, prefix) -> None:
    await back_up(site, [b"a"])
    pass_time(monkeypatch, 25)
    line = site.tool("export", "--prefix", prefix).stderr.splitlines()[-1]
    script = f'vaylix() {{ while [ "$1" != --prefix ]; do shift; done; printf %s "$2"; }}\n{line}'
    done = await asyncio.to_thread(subprocess.run, ["bash", "-c", script], capture_output=True)
    assert (done.returncode, done.stdout) == (
        (2, b"") if "@" in prefix else (0, os.fsencode(prefix))
    )
    assert "secret" not in line


async def test_an_export_waits_for_the_log_file_after_a_new_snapshot(site, monkeypatch) -> None:
    def list_again(*arguments, real=waiting.databases_in):
        site.fault = lambda: None
        return real(*arguments)

    def fail() -> None:
        raise OSError("down")

    monkeypatch.setattr(waiting, "databases_in", list_again)
    monkeypatch.setattr(shortfalls, "GRACE_MS", 10_000)
    async with site.server() as client:
        await site.write(client, b"old")
        site.fault = fail
        await wait_for_reason(client, "down")
        assert await client.ask(vtp.Set(b"k", b"new")) == vtp.Ok()
        backup = site.running.server.services.diagnostics.backup
        with monkeypatch.context() as once:
            once.setattr(backup._files, "_store", DirectoryStore(site.store))
            once.setattr(backup._files, "put", put_only_bases(backup._files.put))
            draft = backup._chain.base._replace(serial=backup._chain.next_serial + 1)
            await backup._put_base(draft, "maintenance")
        done = await asyncio.to_thread(site.tool, "export")
    assert ("waiting" in done.stderr, '"new"' in done.stdout) == (True, True), done.stderr


def put_only_bases(put):
    def put_base(file, sealed) -> None:
        if not file.is_base:
            raise files.StoreError("down")
        put(file, sealed)

    return put_base


async def test_a_newer_snapshot_that_cannot_be_restored_fails_until_its_node_uploads(site) -> None:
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
    assert_fails(site, "the store has a newer snapshot")
    assert_passes(site, "--chain", first.name)
    async with site.server():
        await site.uploaded(0, chains=2)
    assert await site.restored_value() == b"new"


async def test_a_node_that_was_lost_while_it_uploaded_old_writes_fails_a_restore(
    site, monkeypatch
) -> None:
    later_ms = source.wall_ms() + HOUR_MS
    monkeypatch.setattr(source, "wall_ms", lambda: later_ms)
    await lose_server(site)
    assert_fails(site, "still uploaded much older ones")


async def test_the_name_of_a_chain_does_not_accept_the_snapshot_of_a_diverged_node(site) -> None:
    async with cluster_of_one(site, "a") as cluster:
        await write(site, cluster, b"1")
        cluster_id = cluster.nodes[0].server.services.cluster.cluster_id
    assert_passes(site)
    store = files.BackupFiles(DirectoryStore(site.store), read_key(site.key))
    (database,) = read_databases(store).values()
    ((chain, head),) = database.heads.items()
    mark_suspects(store, (head.genesis.node_id, cluster_id), range(10**6))
    assert_fails(site, "whose data differed", "--chain", chain)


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
