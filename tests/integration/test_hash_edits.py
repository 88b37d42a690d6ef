"""The log holds the fields of a hash write. Followers, tools and watches see the whole hash."""

import asyncio
import json
import random
from contextlib import ExitStack
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.http_port import LISTEN, serve_http
from support.local_cluster import LocalCluster, forwarded_results
from support.resp import RespServer, connect_twice, serve_resp, serve_valkey
from support.resp_random import SEED_COUNT, HashCommands, HashScripts, compare_servers
from vaylix_client import aio
from vaylix_client.shell import main
from vaylix_protocol.hashes import decode_hash
from vaylix_protocol.times import time_text
from vaylix_server import Settings, compose
from vaylix_server.testing import ClusterProcesses, free_ports
from vaylix_storage.encoded import IS_NATIVE

# Commands, and the fields after them.
EDITS = [
    (["HSET p/h a 1 b 2"], {"a": "1", "b": "2"}),
    (["HSET p/h a 3"], {"a": "3", "b": "2"}),
    (["HINCRBY p/h b 10"], {"a": "3", "b": "12"}),
    (["MULTI", "HSETNX p/h c 4", "HDEL p/h a", "EXEC"], {"b": "12", "c": "4"}),
    (["HDEL p/h b"], {"c": "4"}),
    (["HDEL p/h c"], {}),
]
STATES = [fields for _, fields in EDITS]


def fields_in_export(text):
    return json.loads(text)["hash"] if text else {}


def fields_of(item):
    fields = decode_hash(item.value) if item.value else {}
    return {name.decode(): value.decode() for name, value in fields.items()}


def cluster_with_redis(directory):
    cluster = LocalCluster(directory, 2)
    ports = dict(zip(cluster.nodes, free_ports(2), strict=True))
    for node, port in ports.items():
        node.settings = replace(node.settings, listen=f"resp=127.0.0.1:{port}")
    return cluster, ports


async def stored_fields(directory):
    async with serve_resp(directory) as server:
        words = [word.decode() for word in await (await server.login()).ask("HGETALL p/h")]
    return dict(zip(words[::2], words[1::2], strict=True))


@pytest.mark.medium
async def test_the_continuous_backup_has_each_edit(site):
    times = []
    async with serve_resp(site.path, **site.settings) as server:
        client, now_ms = await server.login(), server.memory.server.services.write_path.read_time_ms
        await site.uploaded(0)
        for commands, _ in EDITS:
            await client.ask_all(*commands)
            times.append(now_ms())
            await site.uploaded(times[-1] + 1)
    history = site.tool("history", "p/h", "--values").stdout.splitlines()
    written = [json.loads(line.partition(" hash=")[2]) for line in history if " hash=" in line]
    assert written == STATES[:-1]
    assert sum("deleted" in line for line in history) == 1
    exports = [site.tool("export", "--to-time", time_text(each)).stdout for each in times]
    assert list(map(fields_in_export, exports)) == STATES
    assert site.restore("--to-time", time_text(times[3])).exit_code == 0
    assert await stored_fields(site.path / "restored") == STATES[3]


@pytest.mark.medium
async def test_the_offline_tools_show_each_edit_and_recover_to_it(run, tmp_path):
    sequences = []
    async with serve_resp(tmp_path) as server:
        client, admin = await server.login(), await server.memory.login()
        for commands, _ in EDITS:
            await client.ask_all(*commands)
            sequences.append(json.loads((await admin.ask(vtp.Backup())).data)["source_sequence"])
            if len(sequences) == 2:
                assert await admin.ask(vtp.Save()) == vtp.Ok()
    data, copy = tmp_path / "data", tmp_path / "copy"
    assert run("storage", "copy", f"--data-dir={data}", f"--target-dir={copy}").code == 0
    assert run("storage", "verify", f"--data-dir={copy}").code == 0
    for sequence, fields in zip(sequences[1:], STATES[1:], strict=True):
        places = f"--source-dir={copy}", f"--target-dir={tmp_path}/{sequence}/data"
        assert run("pitr", "restore", *places, f"--to-sequence={sequence}").code == 0
        assert await stored_fields(tmp_path / str(sequence)) == fields
    dump = run("storage", "dump", f"--data-dir={data}").out
    assert [dump.count(name) for name in ("MapSet", "MapAdd", "MapDel")] == [3, 1, 3]


@pytest.mark.medium
async def test_watches_and_export_see_each_edit(tmp_path):
    port, redis_port = free_ports(2)
    url, listen = f"vaylix://127.0.0.1:{port}", f"resp=127.0.0.1:{redis_port}"

    def export():
        with pytest.raises(SystemExit) as end:
            main.main(["--url", url, "export", str(file := tmp_path / "keys.jsonl")])
        assert not end.value.code
        text = file.read_text()
        file.unlink()
        return fields_in_export(text)

    async with (
        compose(Settings(data_dir=tmp_path / "data", port=port, listen=listen, disable_auth=True)),
        await aio.connect(url, kinds=True) as client,
        client.watch("p/h") as key,
        client.watch_prefix("p/") as prefix,
    ):
        assert ((await anext(key)).value, await anext(prefix)) == (None, [])
        with ExitStack() as stack:
            writer, watcher = await connect_twice(stack, ("127.0.0.1", redis_port))
            for commands, fields in EDITS:
                changes = asyncio.gather(anext(key), anext(prefix))
                assert await watcher.ask("WATCH p/h") == "OK"
                await writer.ask_all(*commands)
                item, items = await changes
                assert fields_of(item) == await asyncio.to_thread(export) == fields
                assert list(map(fields_of, items)) == [fields] * bool(fields)
                assert (await watcher.ask_all("MULTI", "HSET p/h z 0", "EXEC"))[-1].content is None


async def test_a_blocking_query_sees_the_folder_of_a_hash_come_and_go(tmp_path):
    async with serve_http(tmp_path, listen=f"{LISTEN},resp=127.0.0.1:0") as server:
        writer = await RespServer(server.memory).login()
        server.clients.append(writer)
        await server.client.put("kv/s")
        for command, keys in (("HSET p/h a 1", ["p/", "s"]), ("HDEL p/h a", ["s"])):
            await server.client.block("kv/?keys&separator=/&")
            assert await writer.ask(command) == 1
            assert (await server.client.receive()).json == keys


@pytest.mark.medium
@pytest.mark.parametrize("are_lost", [False, True])
async def test_reads_among_edits_stay_bytes_and_can_be_recovered(tmp_path, monkeypatch, are_lost):
    replies = {
        "HSET h a 1": 1,
        "HGETALL h": [b"a", b"1"],
        "HLEN h": 1,
        "HEXISTS h b": 0,
        "HINCRBY h b 2": 2,
        "HMGET h b c": [b"2", None],
        "HGET h a": b"1",
        "HDEL h a": 1,
    }
    cluster, ports = cluster_with_redis(tmp_path)
    async with cluster:
        _, follower = await cluster.roles()
        results = forwarded_results(monkeypatch, follower, are_lost=are_lost)
        with ExitStack() as stack:
            client, _ = await connect_twice(stack, ("127.0.0.1", ports[follower]))
            assert await client.ask_all(*replies) == list(replies.values())
        assert {each.native is not None for each in results} == {IS_NATIVE}


@pytest.mark.medium
async def test_a_follower_forwards_an_hmget_of_up_to_16_mebibytes(tmp_path):
    cluster, ports = cluster_with_redis(tmp_path)
    async with cluster:
        _, follower = await cluster.roles()
        with ExitStack() as stack:
            client, _ = await connect_twice(stack, ("127.0.0.1", ports[follower]))
            await client.ask(["HSET", "h", "f", bytes(2**20)])
            _, values = await client.ask_all("INCR n", ["HMGET", "h", *"f" * 15])
            assert values == [bytes(2**20)] * 15


@pytest.mark.long
@pytest.mark.usefixtures("compared_nodes")
@pytest.mark.parametrize("seed", range(SEED_COUNT))
@pytest.mark.parametrize("mix", [HashCommands, HashScripts])
def test_a_follower_gives_the_replies_of_valkey_while_its_leader_is_killed(tmp_path, seed, mix):
    async def compare(leader, follower):
        def kill_soon():
            # At any step of a request.
            seconds = random.Random(seed).uniform(0, 0.01)
            asyncio.get_running_loop().call_later(seconds, leader.kill)

        async with serve_valkey() as valkey:
            theirs = [await valkey.connect(), await valkey.connect()]
            with ExitStack() as stack:
                ours = {"follower": await connect_twice(stack, follower.address_of("resp"))}
                await compare_servers(seed, 200, theirs, ours, mix=mix, halfway=kill_soon)

    flags = "--listen=resp=127.0.0.1:0", "--disable-auth", "--replication-ack-timeout-ms=30000"
    with ClusterProcesses(tmp_path, *flags) as cluster:
        leader = cluster.wait_for_leader()
        followers = sorted(cluster.nodes.keys() - {leader})
        for name in followers:
            cluster.wait_until_current(name)
        asyncio.run(compare(cluster.nodes[leader], cluster.nodes[followers[seed // 2 % 2 - 1]]))
        assert cluster.wait_for_leader(but=leader) in followers
