"""Revisions are the same wherever the log is applied, and grow through every kind of recovery."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.next_release import NEXT_VERSION, next_release  # noqa: F401 - a fixture
from vaylix_server.cli.tools.cluster import cluster as cluster_tool
from vaylix_server.cli.tools.pitr import pitr as pitr_tool
from vaylix_server.cli.tools.storage import storage as storage_tool
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

FORMAT_3 = Path(__file__).parents[3] / "vaylix-storage/tests/data/format3/b_snapshot_and_wal"
DAY_MS = 86_400_000
KEYS = tuple(b"%d" % number for number in range(7))
# Runs of plain requests, which may take a native path, between commands that take every other.
WRITES = (
    *(vtp.Set(key, b"1") for key in KEYS),
    vtp.Get(KEYS[0]),
    vtp.Set(KEYS[0], b"large" * 100),
    vtp.Set(KEYS[1], b"1", expiration=vtp.Expiration(vtp.TimeUnit.SECONDS, 999)),
    vtp.Set(KEYS[1], b"2"),
    vtp.Incr(KEYS[0]),
    vtp.Read(KEYS),
    vtp.GetDel(KEYS[2]),
    vtp.Atomic((vtp.RevisionGuard(KEYS[3], 0),), (vtp.Set(KEYS[3], b"never"),)),
    vtp.Atomic((vtp.RevisionGuard(KEYS[2], 0),), (vtp.Get(KEYS[3]),)),
    vtp.Atomic((), (vtp.Add(KEYS[4], 1),), vtp.Once(b"done", 999_000)),
    vtp.Rename(KEYS[5], KEYS[2]),
    vtp.Set(KEYS[6], b"2"),
)


async def items_of(client) -> tuple[vtp.Item, ...]:
    return (await client.ask(vtp.Read(KEYS))).items


async def write(client) -> int:
    """Write a value, and return its revision."""
    assert await client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
    return (await client.ask(vtp.Read((b"k",)))).items[0].revision


async def write_in_every_way(client) -> tuple[vtp.Item, ...]:
    await client.ask_all([vtp.Set(key, b"0") for key in KEYS])
    await client.ask_all(WRITES)
    return await items_of(client)


async def run_tool(tool, *arguments: object) -> None:
    result = await asyncio.to_thread(CliRunner().invoke, tool, list(map(str, arguments)))
    assert result.exit_code == 0, result.output


async def test_revisions_survive_a_snapshot_and_grow_through_clear_and_restore(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        items = await write_in_every_way(client)
        seen = [await write(client)]
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await items_of(client) == items
        seen.append(await write(client))
        dump = await client.ask(vtp.Backup())
        assert await client.ask(vtp.Clear()) == vtp.Ok()
        seen.append(await write(client))
        assert isinstance(await client.ask(vtp.Restore(dump.data.decode())), vtp.CountReply)
        (restored,) = {item.revision for item in await items_of(client)} - {0}
        seen += [restored, await write(client)]
    assert seen == sorted(set(seen))


async def test_a_recovery_to_a_point_inside_a_batch_has_the_revisions_of_that_point(
    tmp_path,
) -> None:
    async with serve_in_memory(tmp_path / "old") as server:
        client = await server.login()
        items = await write_in_every_way(client)
        lost = await write(client)
        point = (
            int(dict((await client.ask(vtp.Info())).pairs)[b"storage.last_applied_sequence"]) - 2
        )
    source, target = f"--source-dir={tmp_path}/old/data", f"--target-dir={tmp_path}/new/data"
    (tmp_path / "new").mkdir()
    await run_tool(pitr_tool, "restore", source, target, f"--to-sequence={point}")
    async with serve_in_memory(tmp_path / "new") as server:
        client = await server.login()
        *same, last = await items_of(client)
        assert (tuple(same), last.value) == (items[:-1], b"1")
        assert await write(client) > lost


async def test_migrated_keys_have_revision_1_and_writes_a_higher_one(tmp_path) -> None:
    shutil.copytree(FORMAT_3, tmp_path / "data")
    await run_tool(storage_tool, "migrate", f"--data-dir={tmp_path}/data")
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert {item.revision for item in (await client.ask(vtp.ReadPrefix(b""))).items} == {1}
        assert 1 < await write(client) < await write(client)


@pytest.mark.medium
@pytest.mark.usefixtures("compared_nodes")
async def test_all_nodes_have_the_same_revisions_and_a_recovered_one_gives_higher_ones(
    tmp_path,
) -> None:
    small_log = {"wal_segment_size_bytes": 4096, "wal_retain_segments": 0, "snapshot_retain": 1}
    async with LocalCluster(tmp_path, **small_log) as cluster:
        leader, behind, other = await cluster.roles()

        async def has_revisions() -> bool:
            return isinstance(await leader.ask(vtp.Read(KEYS)), vtp.Items)

        async def has_shortened_its_log() -> bool:
            await write(leader)
            leader.server.services.cluster.tick()
            assert await leader.ask(vtp.Save()) == vtp.Ok()
            return (
                int((await leader.fields(vtp.Info()))["persistence.oldest_retained_sequence"]) > 1
            )

        await until(has_revisions)
        await write_in_every_way(leader.client)
        await until(has_shortened_its_log)
        replica = await cluster.add("r", replication_upstream=f"127.0.0.1:{leader.settings.port}")
        await replica.wait_for(ready="true")
        assert await leader.ask(vtp.Incr(KEYS[6])) == vtp.Integer(3)
        items = await items_of(leader)
        for node in (behind, other, replica):
            assert await items_of(node) == items

        await behind.stop()
        lost = await write(leader)
    await run_tool(cluster_tool, "recover", f"--data-dir={behind.settings.data_dir}", "--yes")
    behind.settings = replace(behind.settings, cluster_peers="")
    await behind.start()
    try:
        await behind.wait_for(role="leader", ready="true")
        assert await items_of(behind) == items
        assert await write(behind) > lost
    finally:
        await behind.stop()


async def test_a_forged_once_record_gets_a_reply(tmp_path) -> None:
    request = vtp.Atomic((), (vtp.Del((b"k",)),), vtp.Once(b"done", 999_000))
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert (await client.ask(request)).results == (vtp.CountReply(0),)
        head = (await client.ask(vtp.Get(b"done"))).data[:-1]
        for result in ("ok", "not found", True, 2**63 - 1, [-(2**63), 2**64 - 1], -1, 2**63, b"v"):
            await client.ask(vtp.Set(b"done", head + msgspec.msgpack.encode(result)))
            reply = await client.ask(request)
            assert reply.code == "ENG-018" if isinstance(reply, vtp.ErrorReply) else reply.is_repeat


@pytest.fixture
def ahead_ms(monkeypatch) -> list[int]:
    """How far the wall clock of servers is ahead."""
    ahead = [0]
    monkeypatch.setattr(
        "vaylix_server.app.composition.wall_ms", lambda: time.time_ns() // 1_000_000 + ahead[0]
    )
    return ahead


async def restore(client, dump: vtp.Value) -> None:
    assert isinstance(await client.ask(vtp.Restore(dump.data.decode())), vtp.CountReply)


async def last_entry(client) -> int:
    return int(dict((await client.ask(vtp.Info())).pairs)[b"storage.last_applied_sequence"])


async def recover(directory: Path, target: Path, point: int) -> None:
    await asyncio.to_thread(target.mkdir)
    paths = f"--source-dir={directory}/data", f"--target-dir={target}/data"
    await run_tool(pitr_tool, "restore", *paths, f"--to-sequence={point}")


def dump_ahead(ahead_ms: int) -> vtp.Value:
    now_ms = time.time_ns() // 1_000_000
    header = {"version": 2, "created_at_ms": now_ms, "source_engine_version": 3}
    rest = {"source_sequence": 1, "source_revision": (now_ms + ahead_ms) * 1024, "entries": []}
    return vtp.Value(json.dumps(header | rest).encode())


@pytest.mark.medium
@pytest.mark.parametrize("is_corrected", [True, False], ids=["clock corrected", "clock ahead"])
@pytest.mark.parametrize("offset_ms", [DAY_MS, 2**44], ids=["a day", "centuries"])
async def test_revisions_grow_from_a_log_that_is_ahead_through_its_dump_and_the_next(
    tmp_path, ahead_ms, offset_ms, is_corrected
) -> None:
    ahead_ms[0] = offset_ms
    async with serve_in_memory(tmp_path / "old") as server:
        client = await server.login()
        seen = [await write(client)]
        ahead_ms[0] = 0 if is_corrected else offset_ms
        dump = await client.ask(vtp.Backup())
        if is_corrected:
            seen.append(await write(client))
    ahead_ms[0] = 0
    for name in "new", "newer":
        async with serve_in_memory(tmp_path / name) as server:
            client = await server.login()
            await restore(client, dump)
            seen.append((await client.ask(vtp.Read((b"k",)))).items[0].revision)
        async with serve_in_memory(tmp_path / name) as server:
            client = await server.login()
            dump = await client.ask(vtp.Backup())
            seen.append(await write(client))
            assert b"clock_offset_ms" not in dict((await client.ask(vtp.Health())).pairs)
    assert seen == sorted(set(seen))


async def test_with_a_right_clock_a_dump_has_the_fields_of_earlier_releases(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert "source_revision" not in json.loads((await client.ask(vtp.Backup())).data)


async def test_a_dump_with_an_impossible_revision_is_refused(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        refusal = await client.ask(vtp.Restore(dump_ahead(2**44).data.decode()))
        assert "`source_revision` is out of range" in refusal.message


async def test_a_recovery_to_a_point_before_a_wrong_time_gives_higher_revisions(
    tmp_path, ahead_ms
) -> None:
    async with serve_in_memory(tmp_path / "old") as server:
        point = await last_entry(await server.login())
    ahead_ms[0] = DAY_MS
    async with serve_in_memory(tmp_path / "old") as server:
        lost = await write(await server.login())
    ahead_ms[0] = 0
    await recover(tmp_path / "old", tmp_path / "new", point)
    async with serve_in_memory(tmp_path / "new") as server:
        client = await server.login()
        assert await write(client) > lost
        now_ms = (await client.ask(vtp.Read((b"k",)))).now_ms
        assert now_ms < time.time() * 1000 + DAY_MS / 2


@pytest.mark.parametrize("is_restore_kept", [True, False])
async def test_a_recovery_around_the_restore_of_a_dump_that_is_ahead_gives_higher_revisions(
    tmp_path, is_restore_kept
) -> None:
    async with serve_in_memory(tmp_path / "old") as server:
        client = await server.login()
        before = await last_entry(client)
        await restore(client, dump_ahead(DAY_MS))
        point = await last_entry(client) if is_restore_kept else before
        lost = [await write(client) for _ in range(3)][-1]
    await recover(tmp_path / "old", tmp_path / "new", point)
    async with serve_in_memory(tmp_path / "new") as server:
        assert await write(await server.login()) > lost


@pytest.mark.parametrize("is_saved", [True, False], ids=["in a snapshot", "in the log"])
async def test_a_recovery_to_a_point_in_cluster_maintenance_gives_higher_revisions(
    tmp_path, is_saved
) -> None:
    async with serve_in_memory(tmp_path / "old") as server:
        client = await server.login()
        assert await client.ask(vtp.ClusterMaintenanceOn("moving")) == vtp.Ok()
        if is_saved:
            assert await client.ask(vtp.Save()) == vtp.Ok()
        point = await last_entry(client)
        assert await client.ask(vtp.ClusterMaintenanceOff()) == vtp.Ok()
        await restore(client, dump_ahead(DAY_MS))
        lost = await write(client)
    await recover(tmp_path / "old", tmp_path / "new", point)
    async with serve_in_memory(tmp_path / "new") as server:
        client = await server.login()
        assert "moving" in (await client.ask(vtp.Set(b"k", b"v"))).message
        assert await client.ask(vtp.ClusterMaintenanceOff()) == vtp.Ok()
        assert await write(client) > lost


@pytest.mark.usefixtures("next_release")
@pytest.mark.parametrize("is_saved", [False, True])
async def test_a_recovery_that_advances_revisions_keeps_a_held_version(tmp_path, is_saved) -> None:
    held = Settings(state_machine_version_max=NEXT_VERSION - 1)
    async with serve_in_memory(tmp_path / "old", held) as server:
        client = await server.login()
        if is_saved:
            assert await client.ask(vtp.Save()) == vtp.Ok()
        point = await last_entry(client)
        await restore(client, dump_ahead(DAY_MS))
        lost = await write(client)
    await recover(tmp_path / "old", tmp_path / "new", point)
    async with serve_in_memory(tmp_path / "new", held) as server:
        client = await server.login()
        shown = dict((await client.ask(vtp.ShowCluster())).pairs)
        assert int(shown[b"state_machine_version"]) == held.state_machine_version_max
        assert await write(client) > lost


@pytest.mark.medium
@pytest.mark.usefixtures("compared_nodes")
async def test_all_nodes_advance_their_revisions_with_a_restore(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, *followers = await cluster.roles()
        dump = dump_ahead(DAY_MS)

        async def is_restored() -> bool:
            return isinstance(await leader.ask(vtp.Restore(dump.data.decode())), vtp.CountReply)

        await until(is_restored)
        revision = await write(leader)
        assert revision > json.loads(dump.data)["source_revision"]
        for node in followers:
            assert (await node.ask(vtp.Read((b"k",)))).items[0].revision == revision
