"""The continuous backup of real servers, and `vaylix backup`."""

from __future__ import annotations

import asyncio
import errno
import json
import math
import random
import shutil
import threading
from dataclasses import replace
from importlib import import_module

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.backup_site import find_files, health, lines_in, wait_for_reason
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import LocalCluster, until
from vaylix_protocol import hashes
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.upload import source, writer
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.cli.tools import backup as backup_tool
from vaylix_server.errors import SettingsError, StartupError
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

PASSWORD = "a long Password 1"


@pytest.mark.medium
async def test_the_backup_needs_no_history_of_the_log_after_a_start(site) -> None:
    async with site.server() as client:
        await site.write(client, bytes(6000))
        assert await client.ask(vtp.Save()) == vtp.Ok()
    segment = max(site.path.glob("a/data/wal/[0-9]*.wal"), key=lambda path: path.stat().st_size)
    segment.write_bytes(segment.read_bytes()[:300])
    async with site.server() as client:
        await site.write(client, b"later", b"other")
    assert await site.restored_value() == bytes(6000)


@pytest.mark.medium
async def test_restore_export_and_history_keep_the_kind(site) -> None:
    value = hashes.encode_hash({b"a": b"1"})
    # The first is in the snapshot of the second chain, and the other in its log.
    for key in (b"hash1", b"hash2"):
        async with site.server() as client:
            await site.write(client, b"text", key)
            assert await client.ask(vtp.SetTyped(key, value, hashes.KIND)) == vtp.Ok()
            await site.write(client, value)
    assert sorted(site.tool("export").stdout.splitlines()) == [
        '{"key":"hash1","hash":{"a":"1"}}',
        '{"key":"hash2","hash":{"a":"1"}}',
        '{"key":"k","value_base64":"gcQBYcQBMQ=="}',
    ]
    *_, before, after = site.tool("history", "hash2", "--values").stdout.splitlines()
    assert before.endswith(' bytes=4 value="text"')
    assert after.endswith(' bytes=7 type=hash hash={"a":"1"}')
    assert site.restore().exit_code == 0
    async with serve_in_memory(site.path / "restored", Settings(disable_auth=True)) as running:
        dump = await (await running.handshake()).ask(vtp.Backup())
    assert [entry.get("kind") for entry in json.loads(dump.data)["entries"]] == [1, 1, None]


@pytest.mark.medium
async def test_a_restore_brings_back_keys_expiry_users_and_grants(site) -> None:
    async with site.server(disable_auth=False) as client:
        setup = [
            vtp.Auth("vaylix", "vaylix"),
            vtp.CreateUser("ann", PASSWORD),
            vtp.CreateRole("r"),
            vtp.GrantPermission("read", "k", "r"),
            vtp.GrantRole("r", "ann"),
        ]
        assert await client.ask_all(setup) == [vtp.Ok()] * len(setup)
        await site.write(client, b"a secret value")
        assert int((await health(client))["backup_lag_seconds"]) >= 0
        # Only the upload at the stop has this.
        await client.ask(vtp.Expire(b"k", 3600))
        (before,) = (await client.ask(vtp.Read((b"k",)))).items
    assert site.tool("verify").exit_code == site.restore().exit_code == 0
    async with serve_in_memory(site.path / "restored") as running:
        ann = await running.login("ann", PASSWORD)
        (after,) = (await ann.ask(vtp.Read((b"k",)))).items
        assert (after.value, after.revision) == (before.value, before.revision)
        assert after.expires_at_ms == before.expires_at_ms > 0
        assert isinstance(await ann.ask(vtp.Get(b"other")), vtp.ErrorReply)
        assert "backup_lag_seconds" not in await health(ann)


async def test_neither_a_piece_nor_a_base_is_readable(site) -> None:
    # Compression alone would leave these bytes as they are.
    value = random.Random(1).randbytes(32)
    async with site.server() as client:
        await site.uploaded(0)
        await site.write(client, value, b"a private key")
    async with site.server():
        await site.uploaded(0, chains=2)
    stored = b"".join(path.read_bytes() for path in site.store.glob("*/*/*"))
    assert stored
    for secret in (b"private", value[8:24], bytes.fromhex(site.key.read_text())):
        assert secret not in stored


async def test_a_piece_with_too_late_a_time_does_not_end_a_restore(site, monkeypatch) -> None:
    """A member names such a time if it lags or was frozen, and has not noticed yet."""
    position = source.NodeSource.position

    def too_late(node) -> source.LogPoint:
        return (true := position(node))._replace(time_ms=true.time_ms + 60_000)

    async with site.server() as client:
        await site.uploaded(0)
        count = len(site.pieces_with_writes())
        with monkeypatch.context() as patch:
            patch.setattr(source.NodeSource, "position", too_late)
            await client.ask(vtp.Set(b"k", b"early"))
            await until(lambda: asyncio.to_thread(lambda: len(site.pieces_with_writes()) > count))
        await client.ask(vtp.Set(b"k", b"late"))
        time_ms = site.running.server.services.write_path.read_time_ms()

        async def has_passed() -> bool:
            return site.running.server.services.write_path.read_time_ms() > time_ms

        await until(has_passed)
    assert await site.restored_value("--to-time", time_text(time_ms)) == b"late"


async def test_each_time_restores_its_value_and_others_name_the_nearest(site) -> None:
    async with site.server() as client:
        times = [await site.write(client, value) for value in (b"0", b"1", b"2")]
    _, _, first, _, last = site.tool("list").stdout.splitlines()[1].split()
    assert await site.restored_value("--to-time", time_text(times[1])) == b"1"
    assert await site.restored_value("--to-time", last) == b"2"
    assert first in lines_in(site.restore("--to-time", "2001-01-01T00:00Z"))[0]
    (line,) = lines_in(site.restore("--to-time", "2999-01-01T00:00Z"))
    assert await site.restored_value(*line) == b"2"


@pytest.mark.medium
@pytest.mark.parametrize("harm", ["flip", "cut", "remove", "swap"])
async def test_a_harmed_piece_is_an_error_that_names_the_last_good_time(site, harm) -> None:
    async with site.server() as client:
        await site.uploaded(0)
        for value in (b"good", b"lost", b"last"):
            await site.write(client, value)
    *_, other, piece, _ = site.pieces_with_writes()
    content = piece.read_bytes()
    piece.unlink()
    flipped = content[:-40] + bytes([content[-40] ^ 1]) + content[-39:]
    if harm != "remove":
        piece.write_bytes({"flip": flipped, "cut": content[:-1], "swap": other.read_bytes()}[harm])
    done = site.restore()
    assert done.exit_code == site.tool("verify").exit_code == 8
    assert not (site.path / "restored" / "data").exists()
    exported, history = site.tool("export"), site.tool("history", "k", "--values")
    assert (exported.exit_code, exported.stdout, history.exit_code) == (8, "", 8)
    assert history.stdout.endswith('value="good"\n')
    assert await site.restored_value("--to-time", done.stderr.split()[-1]) == b"good"


@pytest.mark.medium
async def test_verify_finds_damage_that_the_newest_state_does_not_need(site) -> None:
    for value in (b"old", b"new"):
        async with site.server() as client:
            await site.write(client, value)
    base = min(site.store.rglob("*.base"))
    base.write_bytes(base.read_bytes()[:-1])
    done = site.tool("verify")
    assert done.exit_code == 8
    assert base.name in done.stderr
    base.unlink()
    assert "the base of piece 1 is missing" in site.tool("verify").stderr
    assert await site.restored_value() == b"new"


async def test_verify_fails_for_a_backup_that_has_stopped(site, monkeypatch) -> None:
    async with site.server() as client:
        time_ms = await site.write(client, b"1")
    monkeypatch.setattr(
        import_module("vaylix_server.cli.tools.backup"), "now_ms", lambda: time_ms + 700_000
    )
    done = site.tool("verify")
    assert done.exit_code == 1
    assert "s old" in done.stderr


async def test_a_clock_that_was_ahead_does_not_hide_that_the_backup_has_stopped(
    site, monkeypatch
) -> None:
    now_ms = source.wall_ms()
    monkeypatch.setattr(source, "wall_ms", lambda: now_ms + 86_400_000)
    async with site.server() as client:
        await site.write(client, b"1")
    assert "dated in the future" in site.tool("verify").stderr
    monkeypatch.setattr(source, "wall_ms", lambda: now_ms - 700_000)
    async with site.server() as client:
        await site.write(client, b"2")
    done = site.tool("verify")
    assert done.exit_code == 1
    assert "s old" in done.stderr


async def test_a_key_from_windows_is_read_and_bad_arguments_are_explained(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    assert "has no database other" in site.restore("--database", "other").stderr
    assert "years 1 to 9999" in site.restore("--to-time", "9999-12-31T23:59-12:00").stderr
    for encoding in ("utf-8-sig", "utf-16"):
        site.key.write_bytes(("AB" * 32 + "\r\n").encode(encoding))
        assert site.tool("list").exit_code == 0
    site.key.write_bytes(site.key.read_bytes()[:-1])
    assert "64 hexadecimal" in site.tool("list").stderr


async def test_a_wrong_key_restores_nothing_and_a_server_reports_it(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    site.key.write_text("cd" * 32)
    for done in (site.restore(), site.tool("verify"), site.tool("list")):
        assert done.exit_code == 1
        assert "another key" in done.stderr
    async with site.server() as client:
        await wait_for_reason(client, "backup_failed: the store also has files of another")


@pytest.mark.medium
async def test_an_empty_replacement_does_not_win(site) -> None:
    async with site.server() as client:
        await site.write(client, b"precious")
    (database,) = site.store.glob("server-*")
    async with site.server("replacement") as client:
        await site.write(client, b"other")
    assert len(lines_in(site.restore())) == 2
    assert f"database={database.name}" in site.tool("verify").stdout
    assert await site.restored_value("--database", database.name) == b"precious"


@pytest.mark.medium
async def test_revisions_also_pass_those_of_a_database_that_served_meanwhile(
    site, monkeypatch
) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    (database,) = site.store.glob("server-*")
    ahead = source.wall_ms() + 86_400_000
    monkeypatch.setattr(source, "wall_ms", lambda: ahead)
    async with site.server("meanwhile") as client:
        await site.write(client, b"2")
    assert site.restore("--database", database.name).exit_code == 0
    async with serve_in_memory(site.path / "restored", Settings(disable_auth=True)) as running:
        client = await running.handshake()
        assert await client.ask(vtp.Set(b"k", b"3")) == vtp.Ok()
        assert (await client.ask(vtp.Read((b"k",)))).items[0].revision > ahead * 1024


@pytest.mark.medium
async def test_the_commands_follow_a_restored_database_unless_the_original_goes_on(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    (original,) = site.store.glob("server-*")
    assert site.restore(name="b").exit_code == 0
    async with site.server("b") as client:
        await site.write(client, b"2")
    assert site.tool("verify").exit_code == 0
    listed = site.tool("list").stdout
    for text in ("was restored as", f"from {original.name} as of 2", str(site.path / "b")):
        assert text in listed
    assert await site.restored_value() == b"2"
    async with site.server() as client:
        await site.write(client, b"3")
    assert f"database={original.name}" in site.tool("verify").stdout
    assert len(lines_in(site.restore())) == 2


@pytest.mark.medium
@pytest.mark.parametrize("copied_early", [0, 2])
async def test_files_that_arrive_late_in_a_new_store_are_no_fork(site, copied_early) -> None:
    times = []
    for value in (b"0", b"1", b"2"):
        async with site.server() as client:
            await site.write(client, b"first")
            times.append(await site.write(client, value))
    old = site.store.rename(site.path / "old")
    site.store.mkdir()
    for path in sorted(old.glob("server-*/*/*"))[:copied_early]:
        (site.store / path.parent.relative_to(old)).mkdir(parents=True, exist_ok=True)
        shutil.copy(path, site.store / path.relative_to(old))
    async with site.server() as client:
        await site.write(client, b"moved")
    shutil.copytree(old, site.store, dirs_exist_ok=True)
    assert site.tool("verify").exit_code == 0
    assert await site.restored_value() == b"moved"
    for number, time_ms in enumerate(times):
        assert await site.restored_value("--to-time", time_text(time_ms)) == b"%d" % number


@pytest.mark.medium
async def test_history_lists_what_has_changed_a_key_also_across_a_restart(site) -> None:
    async with site.server() as client:
        await site.uploaded(0)
        await site.write(client, b"secret")
        for command in (
            vtp.Set(b"k", b"refused", vtp.SetCondition.NX),
            vtp.Expire(b"k", 3600),
            vtp.Rename(b"k", b"k2"),
            vtp.Rename(b"k2", b"k"),
            vtp.BackupTo("dump.json"),
        ):
            assert not isinstance(await client.ask(command), vtp.ErrorReply)
    async with site.server() as client:
        await site.uploaded(0, chains=2)
        await client.ask(vtp.Clear())
        await client.ask(vtp.RestoreFrom("dump.json"))
        brief = vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 1)
        await client.ask(vtp.Set(b"k", b"\xff", vtp.SetCondition.NONE, brief))
        await site.uploaded(site.running.server.services.write_path.read_time_ms() + 1)
    done = site.tool("history", "k")
    lines = [line.split() for line in done.stdout.splitlines()]
    assert " ".join(words[1] for words in lines) == (
        "absent written expiry-changed deleted; written cleared; written written expired"
    )
    assert done.exit_code == 0
    assert "secret" not in done.output
    assert 'ttl_ms=1 value_base64="/w=="' in site.tool("history", "k", "--values").stdout
    before = lines[5][-1]
    assert json.loads(site.tool("export", "--to-time", before).stdout)["expires_at_ms"] > 0


async def test_history_is_in_order_if_a_write_precedes_the_time_of_a_base(
    site, monkeypatch
) -> None:
    position = source.NodeSource.position

    def later(node) -> source.LogPoint:
        return (true := position(node))._replace(time_ms=true.time_ms + 60_000)

    monkeypatch.setattr(source.NodeSource, "position", later)
    async with site.server() as client:
        await site.uploaded(0)
        await client.ask(vtp.Set(b"k", b"1"))
    absent, written = site.tool("history", "k").stdout.splitlines()
    assert absent < written


async def test_export_takes_a_literal_prefix_and_a_relative_time(site, monkeypatch) -> None:
    async with site.server() as client:
        await site.write(client, b"other", b"ab")
        time_ms = await site.write(client, b"good", b"a*")
        await site.write(client, b"mistake", b"a*")
    monkeypatch.setattr("vaylix_server.cli.tools._common.now_ms", lambda: time_ms + 5_400_000)
    for time in ("90m ago", "1.5h ago", "1h30m ago", "1 h 1800 s ago"):
        done = site.tool("export", "--to-time", time, "--prefix", "a*")
        assert done.stdout == '{"key":"a*","value":"good"}\n'
    for time in ("1h", "5 ago", " ago", "-1h ago", "1M ago"):
        assert "or '1h30m ago'" in site.tool("export", "--to-time", time).stderr
    assert "does not reach" in site.tool("export", "--to-time", "9999999999d ago").stderr


async def test_a_restore_says_that_it_retries_a_listing_that_broke_off(site, monkeypatch) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    listing, failures = list(DirectoryStore(site.store).list("")), [OSError("503 SlowDown")]

    def failing_once(_store, _prefix):
        yield from listing
        if failures:
            raise failures.pop()

    monkeypatch.setattr(DirectoryStore, "list", failing_once)
    done = site.restore()
    assert "503 SlowDown; retrying" in done.stderr
    assert "keys=1" in done.stdout


@pytest.mark.medium
async def test_a_copy_beside_its_original_needs_a_chain_to_be_named(site) -> None:
    async with site.server():
        pass
    shutil.copytree(site.path / "a", site.path / "copy")
    async with site.server() as original:
        await site.write(original, b"before")
        chain = max(site.store.glob("server-*/*")).name
        running = site.running
        async with site.server("copy") as copy:
            await site.write(copy, b"copy")
        site.running = running
        for value in (b"between", b"original"):
            await site.write(original, value)
    for done in (site.restore(), site.tool("verify")):
        assert done.exit_code == 1
        assert "--chain" in done.stderr
        assert chain in done.stderr
    assert f"chain {chain}: " in site.tool("list").stdout
    assert await site.restored_value("--chain", chain) == b"original"


@pytest.mark.medium
async def test_a_copy_beside_an_idle_original_is_a_fork_too(site, monkeypatch) -> None:
    monkeypatch.setattr(writer, "REPLACEMENTS_MAX", 10**6)
    async with site.server():
        pass
    shutil.copytree(site.path / "a", site.path / "copy")
    async with site.server() as original:
        now_ms = site.running.server.services.write_path.read_time_ms
        await site.write(original, b"original")
        await site.uploaded(now_ms())
        async with site.server("copy") as copy:
            await site.write(copy, b"copy")
        await site.uploaded(now_ms())
    assert "--chain" in site.restore().stderr


async def test_a_full_or_hanging_store_delays_no_write_and_is_caught_up(site) -> None:
    release = threading.Event()

    def full() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with site.server() as client:
        for fault, reason in ((full, "No space left"), (release.wait, "does not answer")):
            await site.write(client, b"before")
            site.fault = fault
            await wait_for_reason(client, reason)
            assert await client.ask(vtp.Set(b"k", b"meanwhile")) == vtp.Ok()
            assert (await health(client))["ready"] == "true"
            site.fault = lambda: None
        release.set()
        await wait_for_reason(client, "none")
    assert len(list(site.store.rglob("*.base"))) == 1
    assert await site.restored_value() == b"meanwhile"


async def test_a_store_that_has_lost_its_files_gets_a_new_chain(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
        next(site.store.glob("server-*")).rename(site.path / "lost")
        await until(lambda: asyncio.to_thread(lambda: any(site.store.rglob("*.base"))))
    assert await site.restored_value() == b"1"


@pytest.mark.parametrize("pattern", ["*", "*.base"])
async def test_lost_history_is_reported_and_moves_the_oldest_time(site, pattern) -> None:
    async with site.server() as client:
        time_ms = await site.write(client, b"1")
        await site.write(client, b"2")
        oldest_seconds = site.running.server.services.diagnostics.backup.oldest_seconds
        (base,) = site.store.rglob("*.base")
        assert 0 <= 1000 * oldest_seconds() - int(base.name.split("-")[2]) < 1000
        for path in list(base.parent.glob(pattern)):
            path.unlink(missing_ok=True)
        await wait_for_reason(client, "backup_history_lost")
        for value in (b"3", b"4"):
            await site.write(client, value)
        assert (await health(client))["reason"].startswith("backup_history_lost")
        assert 1000 * oldest_seconds() > time_ms


@pytest.mark.medium
async def test_a_start_on_a_full_store_makes_room_and_keeps_the_only_backup(site) -> None:
    def full() -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    for value in (b"old", b"new"):
        async with site.server() as client:
            await site.write(client, value)
    site.fault, old = full, min(site.store.glob("server-*/*"))
    async with site.server(backup_window_seconds=1) as client:
        await until(lambda: asyncio.to_thread(lambda: not old.exists()))
        assert await site.restored_value() == b"new"
        site.fault = lambda: None
        await wait_for_reason(client, "none")


async def test_an_idle_node_keeps_one_piece_in_eleven_and_downloads_none(site, monkeypatch) -> None:
    uploads, downloads = [], []
    site.fault = lambda: uploads.append(None)
    with monkeypatch.context() as patch:
        patch.setattr(DirectoryStore, "get", lambda _store, name: downloads.append(name))
        async with site.server():
            await until(lambda: asyncio.to_thread(lambda: len(uploads) > 25))
            time_ms = site.running.server.services.write_path.read_time_ms()
            await site.uploaded(time_ms)
    # The base and its first piece stay.
    assert len(list(site.store.rglob("*.log"))) == 1 + math.ceil((len(uploads) - 2) / 11)
    assert downloads == []
    assert site.restore("--to-time", time_text(time_ms)).exit_code == 0
    assert site.tool("verify").exit_code == 0


async def test_a_stop_does_not_wait_for_a_hanging_upload(site) -> None:
    hangs, release = threading.Event(), threading.Event()
    try:
        async with site.server(stop_timeout_seconds=1) as client:
            await site.write(client, b"1")
            site.fault = lambda: (hangs.set(), release.wait())
            await asyncio.to_thread(hangs.wait)
            await client.ask(vtp.Set(b"k", b"2"))
        assert "lacks the last writes" in site.running.output.getvalue()
        assert not site.running.server.has_failed
        assert all(each.daemon for each in threading.enumerate() if each.name == "vaylix-backup")
    finally:
        release.set()


async def test_a_backlog_is_uploaded_in_pieces_of_bounded_size(site, monkeypatch) -> None:
    monkeypatch.setattr(writer, "PIECE_BYTES", 1)
    release = threading.Event()
    async with site.server() as client:
        await site.write(client, b"1")
        site.fault = release.wait
        for number in range(12):
            await client.ask(vtp.Set(b"k", bytes([number]) * 250_000))
        before = len(site.pieces_with_writes())
        release.set()
    assert len(site.pieces_with_writes()) >= before + 3
    assert await site.restored_value() == bytes([11]) * 250_000


@pytest.mark.medium
async def test_a_server_prunes_its_backup_and_what_is_left_restores(site) -> None:
    async with site.server(backup_window_seconds=1) as client:
        await site.write(client, b"1")
        first = min(find_files(site.store, "**/*.log"))
        await until(lambda: asyncio.to_thread(lambda: not first.exists()))
        await site.write(client, b"2")
    assert await site.restored_value() == b"2"


async def test_revisions_grow_after_a_restore_to_a_moment_of_cluster_maintenance(
    site, monkeypatch
) -> None:
    # The node's clock is a day ahead, and that of the restore is right.
    ahead = source.wall_ms() + 86_400_000
    monkeypatch.setattr(source, "wall_ms", lambda: ahead)
    alone = {"replication_election_timeout_min_ms": 150, "replication_election_timeout_max_ms": 160}
    async with LocalCluster(site.path / "old", 1, **site.settings, **alone) as old:
        (leader,) = await old.roles()
        await site.uploaded(0)
        assert await leader.ask(vtp.ClusterMaintenanceOn("")) == vtp.Ok()
    assert site.restore("--no-strict").exit_code == 0
    async with serve_in_memory(site.path / "restored", Settings(disable_auth=True)) as running:
        client = await running.handshake()
        assert (await health(client))["maintenance_mode"] == "true"
        assert (
            await client.ask_all([vtp.ClusterMaintenanceOff(), vtp.Set(b"k", b"1")])
            == [vtp.Ok()] * 2
        )
        assert (await client.ask(vtp.Read((b"k",)))).items[0].revision > ahead * 1024


async def test_settings_that_cannot_work_are_refused(site) -> None:
    with pytest.raises(SettingsError, match="need each other"):
        await site.server(backup_key_file=None).__aenter__()
    with pytest.raises(SettingsError, match="--data-engine"):
        Settings(**site.settings, data_engine="postgres")
    with pytest.raises(SettingsError, match="inside --data-dir"):
        Settings(**site.settings, data_dir=site.path)
    with pytest.raises(SettingsError, match="--storage-backend memory"):
        await site.server(storage_backend="memory").__aenter__()
    site.key.write_text("too short")
    with pytest.raises(StartupError, match="64 hexadecimal"):
        await site.server().__aenter__()
    site.key.unlink()
    with pytest.raises(StartupError, match="backup key cannot be read"):
        await site.server().__aenter__()
    assert not site.key.exists()


async def test_a_config_gives_the_keys_and_an_empty_volume_is_filled_in_place(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    key, config, volume = site.path / "own.key", site.path / "vaylix.toml", site.path / "b" / "data"
    key.write_text("ef" * 32)
    (volume / "lost+found").mkdir(parents=True)
    config.write_text(
        f'backup-url = "{site.store}"\nbackup-key-file = "{site.key}"\nkey-file = "{key}"\n'
    )
    arguments = ["restore", f"--config={config}", f"--target-dir={volume}"]
    assert CliRunner().invoke(backup_tool, arguments).exit_code == 0
    assert "not empty" in CliRunner().invoke(backup_tool, arguments).stderr
    async with site.server("b", key_file=key) as client:
        assert await client.ask(vtp.Get(b"k")) == vtp.Value(b"1")


@pytest.mark.long
@pytest.mark.usefixtures("compared_nodes")
async def test_a_lost_cluster_begins_again_on_its_first_node_only(site) -> None:
    async with LocalCluster(site.path / "old", **site.settings) as old:
        leader, follower, _ = await old.roles()
        assert await leader.ask(vtp.Set(b"k", b"1")) == vtp.Ok()

        async def shows_all_lags() -> bool:
            fields = await follower.fields(vtp.ShowCluster())
            return all(fields[f"member.n{n}.backup_lag_seconds"].isdigit() for n in (1, 2, 3))

        await until(shows_all_lags)
        await site.uploaded(0, chains=3)
        now_ms = leader.server.services.write_path.read_time_ms
        before = time_text(time_ms := now_ms())
        await until(lambda: asyncio.to_thread(lambda: now_ms() > time_ms))
        assert await leader.ask(vtp.Set(b"k", b"mistake")) == vtp.Ok()
        await site.uploaded(time_ms, chains=3)
    # Two chains remain.
    min(site.store.rglob("*.base")).write_bytes(b"damaged")
    assert site.tool("history", "k", "--values").stdout.count('value="1"') == 1
    new = LocalCluster(site.path / "new", **site.settings)
    first, second, third = new.nodes
    for node in (first, second):
        flags = "--target-dir", node.settings.data_dir, "--to-time", before
        assert site.tool("restore", *flags).exit_code == 0
    with pytest.raises(StartupError, match="only n1, whose name sorts first"):
        await second.start()
    second.settings = replace(second.settings, data_dir=site.path / "empty")
    async with new:
        await first.wait_for(role="leader", ready="true")
        for node in (second, third):
            join = vtp.ClusterJoin(node.name, f"127.0.0.1:{node.settings.port}")
            assert await first.ask(join) == vtp.Ok()
        await new.roles()
        assert await third.ask(vtp.Get(b"k")) == vtp.Value(b"1")
    assert site.tool("verify").exit_code == 0
