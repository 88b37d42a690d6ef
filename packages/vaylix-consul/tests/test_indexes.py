"""The index rises with each change, and an index that is current blocks on every node."""

import asyncio
from contextlib import ExitStack
from itertools import cycle

import pytest

import vaylix_protocol as vtp
from support.http_port import LISTEN, HttpClient, serve_http, waiting
from support.local_cluster import LocalCluster
from vaylix_consul._core.doubts import NAMES_MAX, Doubts
from vaylix_storage import Keyspace

PATHS = ("kv/p/a/k?", "kv/p/a/k?raw", "kv/p/?recurse", "kv/p/?keys", "kv/p/?keys&separator=/")


async def indexes(client, paths=PATHS):
    return [(await client.ask(f"GET {path}")).index for path in paths]


async def risen(client, before, paths=PATHS):
    """Return the indexes, which must all be higher than before."""
    after = await indexes(client, paths)
    assert [path for path, old, new in zip(paths, before, after, strict=True) if new <= old] == []
    return after


async def until_gone(client, key):
    while await client.entry(key):
        await asyncio.sleep(0.005)


async def test_each_way_to_remove_a_key_raises_the_index(tmp_path):
    async with serve_http(tmp_path) as server:
        client, seen = server.client, [0] * len(PATHS)
        for removal in (
            "DELETE kv/p/a/k",
            "DELETE kv/p/a?recurse",
            vtp.Del((b"p/a/k",)),
            vtp.Rename(b"p/a/k", b"elsewhere"),
            vtp.Atomic((), (vtp.ExpireMs(b"p/a/k", 20),)),
            vtp.Clear(),
        ):
            await client.put("kv/p/a/k")
            await client.put("kv/p/newest", str(removal))
            seen = await risen(client, seen)
            await (client if isinstance(removal, str) else server.admin).ask(removal)
            await until_gone(client, "p/a/k")
            seen = await risen(client, seen)
            # This write frees an expired key.
            await client.put("kv/foreign", str(removal))
            assert await indexes(client) == seen


async def test_an_expiry_inside_of_a_folder_raises_the_index_of_the_folders(tmp_path, monkeypatch):
    async with serve_http(tmp_path) as server:
        # As in a cluster, where a dead key stays until the next write.
        monkeypatch.setattr(Keyspace, "expire_step", lambda *_: False)
        for key in ("p/a/first", "p/a/k"):
            await server.client.put(f"kv/{key}")
        seen = await indexes(server.client)
        await server.admin.ask(vtp.Atomic((), (vtp.ExpireMs(b"p/a/k", 20),)))
        await until_gone(server.client, "p/a/k")
        await risen(server.client, seen)


async def test_the_end_of_a_holder_and_of_a_session_raises_the_index(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        for behavior in ("release", "delete"):
            session = await client.session(TTL="100s", LockDelay="1m", Behavior=behavior)
            key = f"{behavior}/k"
            paths = (
                f"kv/{key}?",
                f"kv/{behavior}?recurse",
                f"session/info/{session}",
                "session/list",
            )
            await client.put(f"kv/{key}?acquire={session}")
            await client.put(f"kv/{behavior}/newest")
            await client.session()
            seen = await indexes(client, paths)
            await server.age(199_500)
            while "Session" in (await client.entry(key) or {}):
                await asyncio.sleep(0.02)
            await risen(client, seen, paths)


async def test_the_index_rises_when_a_key_outlives_its_companion(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        await client.put(f"kv/k?acquire={await client.session(TTL='100s', Behavior='delete')}")
        await server.admin.ask(vtp.Set(b"k", b"v"))
        index = await client.block("kv/k?")
        await waiting(server, 1)
        await server.age(199_900)
        assert (await client.receive()).index > index


async def test_the_lowest_index_blocks_only_until_the_first_write_of_any_key(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.client.put("kv/other")
        for path in ("kv/none?", "kv/none/?recurse", "session/list?"):
            assert (await server.client.ask(f"GET {path}&index=1")).index > 1


async def test_a_higher_index_blocks_unless_it_is_from_the_future(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        await client.put("kv/p/a/k")
        await client.put("kv/later")
        later, seen = (await client.ask("GET kv/later")).index, await indexes(client)
        assert await indexes(client, [f"{path}&index={2**60}" for path in PATHS]) == seen
        for path in PATHS:
            server.connect().send(f"GET {path}&index={later}")
        await waiting(server, len(PATHS))


async def test_a_delete_that_is_forgotten_or_precedes_a_restart_is_not_missed(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.client.put("kv/p/a/k")
        seen = await indexes(server.client)
        await server.client.ask("DELETE kv/p/a/k")
    async with serve_http(tmp_path) as server:
        queries = [f"{path}&index={index}" for path, index in zip(PATHS, seen, strict=True)]
        await risen(server.client, seen, queries)


@pytest.mark.parametrize("count", [40, 250], ids=["generations", "overflow"])
async def test_few_deletes_are_remembered_and_those_of_other_keys_cause_no_busy_loop(
    tmp_path, monkeypatch, count
):
    monkeypatch.setattr("vaylix_server.waits.removals.GENERATION_BYTES", 10_000)
    async with serve_http(tmp_path) as server:
        client, log = server.client, server.services.removals

        async def delete_others(prefix):
            await server.fill(prefix, count)
            await client.ask(f"DELETE kv/{prefix}?recurse")
            assert len(log._newer.revisions) <= 10_000 / 128
            await indexes(client)

        await client.put("kv/p/a/k")
        seen = await indexes(client)
        await client.ask("DELETE kv/p/a/k")
        for prefix in "xyz":
            await delete_others(prefix)
        seen = await risen(client, seen)
        if count == 40:
            # An index stays current for a whole generation.
            await delete_others("w")
        watchers = [server.connect() for _ in PATHS]
        for watcher, path, index in zip(watchers, PATHS, seen, strict=True):
            watcher.send(f"GET {path}&index={index}")
        await waiting(server, len(PATHS))
        await client.put("kv/p/a/k")
        for watcher, index in zip(watchers, seen, strict=True):
            assert (await watcher.receive()).index > index


async def delete_generations(server):
    for prefix in "xyz":
        await server.fill(prefix, 40)
        await server.client.ask(f"DELETE kv/{prefix}?recurse")
        await server.client.ask("GET kv/other")


def watching(seen, paths=PATHS):
    return [f"{path}&index={index}&wait=1ms" for path, index in zip(paths, seen, strict=True)]


async def test_only_its_own_removals_raise_the_index_of_a_watched_name(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.waits.removals.GENERATION_BYTES", 10_000)
    async with serve_http(tmp_path) as server:
        client = server.client
        await client.put("kv/p/b")
        seen = await indexes(client, watching(await indexes(client)))
        for _ in range(2):
            await delete_generations(server)
            assert await indexes(client, watching(seen)) == await indexes(client) == seen
            await client.put("kv/p/a/k")
            seen = await indexes(client)
            await client.ask("DELETE kv/p/a/k")
            await delete_generations(server)
            seen = await risen(client, seen, watching(seen))


async def test_the_least_recently_watched_prefix_is_forgotten_at_the_bound(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.waits.removals.GENERATION_BYTES", 10_000)
    monkeypatch.setattr("vaylix_server.waits.removals.WATCHED_BYTES", 500)
    async with serve_http(tmp_path) as server:
        await server.client.put("kv/other")
        a, b, c = (f"kv/{name}/?recurse" for name in "abc")
        _, displaced, *kept = await indexes(server.client, [a, b, a, c])
        await delete_generations(server)
        assert await indexes(server.client, [a, c]) == kept
        await risen(server.client, [displaced], [b])


@pytest.mark.parametrize("index", [1, 2**60], ids=["last-release", "future"])
async def test_a_client_that_keeps_returning_with_a_foreign_index_is_slowed(tmp_path, index):
    async with serve_http(tmp_path) as server:
        await server.client.put("kv/other")
        started = server.services.loop.time()
        for _ in range(3):
            await server.client.ask(f"GET kv/none?index={index}")
        assert server.services.loop.time() - started > 0.25
        assert (await server.client.ask("GET kv/none?index=1&wait=1ms")).status == 404


def test_a_bounded_number_of_doubts_is_remembered_for_a_second():
    doubts = Doubts()
    assert [doubts.repeats(b"k", now) for now in (0, 0.9, 2)] == [False, True, False]
    assert not any(doubts.repeats(b"%d" % number, 2) for number in range(NAMES_MAX))
    assert [doubts.repeats(name, 2) for name in (b"0", b"k")] == [True, False]


@pytest.mark.medium
async def test_a_watcher_behind_a_round_robin_balancer_sees_deletes_across_a_failover(tmp_path):
    async with LocalCluster(tmp_path, listen=LISTEN) as cluster:
        with ExitStack() as stack:

            async def connect_all():
                clients = []
                for node in await cluster.roles():
                    address = node.server.listener_of("consul").address.split(":")
                    clients.append(HttpClient(*await asyncio.open_connection(*address)))
                    stack.callback(clients[-1].writer.close)
                return clients

            clients = await connect_all()
            await clients[0].put("kv/p/a/k")
            await clients[0].put("kv/p/b")
            seen = await indexes(clients[0])
            await clients[0].ask("DELETE kv/p/a/k")
            deleted = await risen(clients[0], seen)
            assert [await indexes(each) for each in clients] == [deleted] * 3

            leader, *_ = await cluster.roles()
            await leader.stop()
            await leader.start()
            clients = await connect_all()
            for path, index in zip(PATHS, deleted, strict=True):
                known = [index]
                for client, _ in zip(cycle(clients), range(6)):
                    known.append((await client.ask(f"GET {path}&index={known[-1]}&wait=1ms")).index)
                # After one round, the index is current on all nodes.
                assert known == sorted(known)
                assert len(set(known[3:])) == 1
            highest = [max([(await indexes(each, PATHS[2:]))[0] for each in clients])] * 3
            await clients[1].ask("DELETE kv/p/b")
            for client in clients:
                await risen(client, highest, PATHS[2:])
