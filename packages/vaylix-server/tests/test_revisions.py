"""Revisions are the same wherever the log is applied, and grow through every kind of recovery."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import msgspec
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from vaylix_server.cli.tools.cluster import cluster as cluster_tool
from vaylix_server.cli.tools.pitr import pitr as pitr_tool
from vaylix_server.cli.tools.storage import storage as storage_tool
from vaylix_server.testing import serve_in_memory

FORMAT_3 = Path(__file__).parents[2] / "vaylix-storage/tests/data/format3/b_snapshot_and_wal"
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
