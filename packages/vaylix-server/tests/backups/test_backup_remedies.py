"""The remedies of the continuous backup: each test takes its steps from the printed text."""

from __future__ import annotations

import re
import shutil
import subprocess
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.backup_site import health, lines_in, wait_for_reason
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import LocalCluster, until
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous import files
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery.restore import read_databases
from vaylix_server.backups.continuous.suspects import mark_suspects
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.errors import SettingsError
from vaylix_server.interfaces import PermanentStoreError

pytestmark = pytest.mark.medium


def listed_database(site, text: str) -> str:
    """Return the database that `list` shows with a text."""
    (block,) = [each for each in site.tool("list").stdout.split("database ") if text in each]
    return block.split()[0]


@pytest.mark.parametrize("past", ["young", "restored", "only a snapshot"])
async def test_every_command_asks_rather_than_take_an_older_staging_server(site, past) -> None:
    async with site.server("staging") as staging:
        await site.write(staging, b"staging")
        running = site.running
        off = {"backup_url": None, "backup_key_file": None} if past == "only a snapshot" else {}
        async with site.server("production", **off) as client:
            assert await client.ask(vtp.Set(b"k", b"production")) == vtp.Ok()
        if past == "restored":
            name = listed_database(site, str(site.path / "production"))
            assert site.restore("--database", name, name="again").exit_code == 0
        node = "again" if past == "restored" else "production"
        if past != "young":
            async with site.server(node):
                pass
        site.running = running
        await site.write(staging, b"staging")
    verified = site.tool("verify")
    assert (verified.exit_code, "needs --database" in verified.stderr) == (0, True)
    for done in (site.restore(), site.tool("export"), site.tool("history", "k")):
        assert (done.exit_code, len(lines_in(done))) == (1, 2)
        assert "none has all writes of the others" in done.stderr
    assert site.tool("history", *lines_in(done)[0]).exit_code == 0
    assert "the default" not in site.tool("list").stdout
    name = listed_database(site, str(site.path / node))
    assert await site.restored_value("--database", name) == b"production"
    # The reference: delete the folder of a database that is not needed.
    shutil.rmtree(site.store / listed_database(site, str(site.path / "staging")))
    assert await site.restored_value() == b"production"


async def test_an_empty_server_that_has_used_the_url_is_not_in_the_way(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
        running = site.running
        async with site.server("stray", disable_auth=False):
            await site.uploaded(0, chains=2)
        site.running = running
        await site.write(client, b"2")
    assert await site.restored_value() == b"2"


async def test_a_second_restore_names_the_database_that_has_the_time(site) -> None:
    async with site.server() as client:
        times = [time_text(await site.write(client, value)) for value in (b"0", b"1", b"2")]
    assert site.restore("--to-time", times[2], name="b").exit_code == 0
    async with site.server("b") as client:
        await site.write(client, b"3")
    again = "--to-time", times[1]
    for done in (site.restore(*again), site.tool("export", *again)):
        (line,) = lines_in(done)
        assert await site.restored_value(*line) == b"1"
    early = site.restore("--to-time", "2001-01-01T00:00Z")
    (earliest,) = lines_in(early)
    assert "later than the requested time" in early.stderr
    assert earliest[earliest.index("--to-time") + 1] <= times[0]


async def test_the_first_time_that_a_refusal_names_restores(site) -> None:
    async with site.server(backup_url=None, backup_key_file=None) as client:
        assert await client.ask(vtp.Set(b"k", b"first")) == vtp.Ok()
    async with site.server() as client:
        await site.uploaded(0)
        await site.write(client, b"", b"other")
    (first,) = lines_in(site.restore("--to-time", "2001-01-01T00:00Z"))
    assert await site.restored_value(*first) == b"first"


async def test_an_unknown_database_or_chain_leads_to_the_right_name(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    (line,) = lines_in(site.restore("--database=x"))
    assert "`vaylix backup list` shows the chains" in site.restore("--chain=x").stderr
    chain = re.search(r"chain (\S+):", site.tool("list").stdout)[1]
    assert await site.restored_value(*line, "--chain", chain) == b"1"


async def test_both_ways_around_the_snapshots_of_a_diverged_node_restore(site) -> None:
    alone = {"replication_election_timeout_min_ms": 150, "replication_election_timeout_max_ms": 160}
    cluster = LocalCluster(site.path, 1, **site.settings, **alone)
    (node,) = cluster.nodes
    on = node.settings
    for number in range(3):
        async with cluster:
            await cluster.roles()
            await site.uploaded(0, chains=number + 1)
            assert await node.ask(vtp.Set(b"k", b"%d" % number)) == vtp.Ok()
            await site.uploaded(node.server.services.write_path.read_time_ms())
            cluster_id = node.server.services.cluster.cluster_id
        if number == 0:
            # Only a backfill has this write. Without it, no later chain continues the first.
            node.settings = replace(on, backup_url=None, backup_key_file=None)
            async with cluster:
                await cluster.roles()
                assert await node.ask(vtp.Set(b"k", b"lost")) == vtp.Ok()
            node.settings = on
    for backfill in site.store.rglob("*.backfill"):
        backfill.unlink()
    store = files.BackupFiles(DirectoryStore(site.store), read_key(site.key))
    (database,) = read_databases(store).values()
    _, head, _ = (database.heads[name] for name in database.chains)
    mark_suspects(store, (head.genesis.node_id, cluster_id), range(head.genesis.first_index, 10**6))
    sound, suspect = lines_in(site.restore())
    assert await site.restored_value(*suspect) == b"2"
    assert await site.restored_value(*sound) == b"0"


@pytest.mark.parametrize("way", ["put them back", "restart the node to accept the loss"])
async def test_each_way_ends_the_report_of_lost_history(site, way) -> None:
    async with site.server(backup_window_seconds=8) as client:
        await site.uploaded(0)
        time = time_text(await site.write(client, b"1"))
        await site.write(client, b"2")
        (chain,) = site.store.glob("server-*/*")
        copy = chain.rename(site.path / "copy")
        await wait_for_reason(client, way)
        if way == "put them back":
            shutil.copytree(copy, chain, dirs_exist_ok=True)
            await wait_for_reason(client, "none")
            assert await site.restored_value("--to-time", time) == b"1"
        elif chain.exists():
            # An upload was under way, and `verify` reports a piece without its base.
            shutil.rmtree(chain)
    async with site.server() as client:
        await site.write(client, b"", b"other")
        assert (await health(client))["reason"] == "none"
    assert site.tool("verify").exit_code == 0
    assert await site.restored_value() == b"2"


async def test_the_steps_after_a_node_had_another_key_end_the_report(site) -> None:
    (wrong := site.path / "wrong.key").write_text("cd" * 32)
    async with site.server(backup_key_file=wrong) as client:
        await site.write(client, b"old")
    assert "pass the --backup-key-file that its servers had" in site.restore().stderr
    assert await site.restored_value("--backup-key-file", wrong) == b"old"
    # The node has the right key now, which alone does not end the report.
    async with site.server(backup_window_seconds=2) as client:
        await site.write(client, b"new")
        await wait_for_reason(client, "move away the folders that `vaylix backup list` shows with")
        (site.store / listed_database(site, "another key")).rename(site.path / "moved")
        await wait_for_reason(client, "none")
    assert await site.restored_value() == b"new"


async def test_the_command_that_a_start_names_makes_a_key_that_restores(site) -> None:
    with pytest.raises(SettingsError) as refusal:
        await site.server(backup_key_file=None).__aenter__()
    site.key.unlink()
    command = re.search("`(.*)`", str(refusal.value))[1]
    subprocess.run(["sh", "-c", command], cwd=site.path, check=True)  # noqa: ASYNC221
    async with site.server() as client:
        await site.write(client, b"1")
    assert await site.restored_value() == b"1"


async def test_a_start_without_the_volume_reports_it_and_uploads_once_it_is_back(site) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    volume = site.store.rename(site.path / "unmounted")
    async with site.server() as client:
        assert await client.ask(vtp.Set(b"k", b"2")) == vtp.Ok()
        await wait_for_reason(client, "does not exist; mount its volume")
        verified = site.tool("verify")
        assert (verified.exit_code, "does not exist" in verified.stderr) == (1, True)
        assert not site.store.exists()
        volume.rename(site.store)
        await site.uploaded(0, chains=2)
        await wait_for_reason(client, "none")
    assert await site.restored_value() == b"2"


@pytest.mark.parametrize("way", ["mount", "give the volume up", "another url"])
async def test_a_start_uploads_nothing_into_a_mount_point_without_its_volume(
    site, monkeypatch, way
) -> None:
    mounts = {site.store}
    monkeypatch.setattr("os.path.ismount", lambda path: site.path / path in mounts)
    async with site.server() as client:
        await site.write(client, b"1")
    mounts.clear()
    volume = site.store.rename(site.path / "unmounted")
    site.store.mkdir()
    async with site.server() as client:
        assert await client.ask(vtp.Set(b"k", b"2")) == vtp.Ok()
        await wait_for_reason(client, "is not mounted")
        marker = re.search(r"delete (\S+) and restart", (await health(client))["reason"])[1]
    assert not [*site.store.iterdir()]
    if way == "mount":
        mounts.add(volume.replace(site.store))
    elif way == "another url":
        site.store = site.store.rename(site.path / "other")
    else:
        (site.path / marker).unlink()
    async with site.server() as client:
        await site.write(client, b"3")
    assert len([*site.store.glob("*/*/")]) == 1 + (way == "mount")


async def test_the_next_start_uploads_what_a_stop_could_not(site) -> None:
    def fail() -> None:
        raise PermissionError("denied")

    async with site.server() as client:
        await site.write(client, b"1")
        site.fault = fail
        await wait_for_reason(client, "check --backup-url, and the store's credentials")
        assert await client.ask(vtp.Set(b"k", b"2")) == vtp.Ok()
    assert "lacks the last writes until its next start" in site.running.output.getvalue()
    site.fault = lambda: None
    async with site.server():
        await site.uploaded(0, chains=2)
    assert await site.restored_value() == b"2"


@pytest.mark.parametrize("answer", [PermissionError, PermanentStoreError, OSError, False])
async def test_the_backup_does_without_a_has_file_that_a_proxy_spoils(
    site, monkeypatch, answer
) -> None:
    def has_file(_store, _name) -> bool:
        uploads_at_call.append(len(uploads))
        if answer:
            raise answer("the proxy refuses HEAD")
        return False

    async def has_asked_again() -> bool:
        return len(uploads_at_call) > 1

    uploads, uploads_at_call = [], []
    site.fault = lambda: uploads.append(None)
    monkeypatch.setattr(DirectoryStore, "has_file", has_file)
    monkeypatch.setattr(files, "CHECKS_WITHOUT_HAS_FILE", 6)
    async with site.server() as client:
        await site.write(client, b"1")
        await until(has_asked_again)
        assert uploads_at_call[1] - uploads_at_call[0] >= 3
        assert (await health(client))["reason"] == "none"
        assert await site.restored_value() == b"1"
        next(site.store.glob("server-*")).rename(site.path / "lost")
        await wait_for_reason(client, "backup_history_lost")
