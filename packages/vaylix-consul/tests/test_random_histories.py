"""Watchers behind a round-robin balancer follow a random history, beside a model of the keys."""

import asyncio
from base64 import b64decode
from contextlib import closing, suppress
from functools import partial
from itertools import cycle
from random import Random

import pytest

import vaylix_protocol as vtp
from support.http_port import LISTEN, HttpClient
from support.local_cluster import LocalCluster, until
from vaylix_protocol.consul_keys import LOCK

KEYS = ("p/a/1", "p/a/2", "p/b/1", "p/b/2", "p/c", "q")
# What each query shows of the model, which maps a key to its value and whether it is held.
VIEWS = {
    "kv/p/a/2?": lambda keys: {key: keys[key] for key in keys if key == "p/a/2"},
    "kv/p/a/?recurse": lambda keys: {key: keys[key] for key in keys if key.startswith("p/a/")},
    "kv/p/?recurse": lambda keys: {key: keys[key] for key in keys if key.startswith("p/")},
    "kv/p/?keys": lambda keys: dict.fromkeys(key for key in keys if key.startswith("p/")),
    "kv/p/?keys&separator=/": lambda keys: dict.fromkeys(key[:4] for key in keys if key != "q"),
}


def view_of(reply):
    shown = [] if reply.status == 404 else reply.json
    return dict(
        (each, None)
        if isinstance(each, str)
        else (each["Key"], (b64decode(each["Value"]), "Session" in each))
        for each in shown
    )


async def ask(node, line, body=b""):
    address = node.server.listener_of("consul").address.split(":")
    client = HttpClient(*await asyncio.open_connection(*address))
    with closing(client.writer):
        return await client.ask(line, body)


class Watcher:
    """Takes only a higher index for news. No query times out, so any other answer is a fault."""

    def __init__(self, nodes, path):
        self.nodes, self.path, self.view = nodes, path, None

    async def run(self):
        known = 0
        for node in cycle(self.nodes):
            server = node.is_running and node.server
            with suppress(OSError, asyncio.IncompleteReadError):
                if not server:
                    continue
                reply = await ask(node, f"GET {self.path}&index={known}")
                if node.is_running and node.server is server:
                    assert reply.index > known, self.path
                    known, self.view = reply.index, view_of(reply)


class History:
    """Each step changes the cluster and the model, and returns when the watchers agree."""

    def __init__(self, cluster, random):
        self.cluster, self.random, self.keys = cluster, random, {}
        self.watchers = [Watcher(cluster.nodes, path) for path in VIEWS]
        # The last index that a server gave for a path.
        self.indexes = {}

    def node(self):
        return self.random.choice(self.cluster.nodes)

    async def http(self, line, body=b""):
        return (await ask(self.node(), line, body)).json

    async def native(self, *commands):
        leader, *_ = await self.cluster.roles()
        *_, reply = await leader.client.ask_all(list(commands))
        assert not isinstance(reply, vtp.ErrorReply), reply
        return reply

    async def settle(self):
        async def agrees(watcher):
            return watcher.view == VIEWS[watcher.path](self.keys)

        async def has_all_keys():
            return view_of(await ask(node, "GET kv/?recurse")) == self.keys

        node = self.node()
        await until(has_all_keys)
        for watcher in self.watchers:
            await until(partial(agrees, watcher))
            index = (await ask(node, f"GET {watcher.path}")).index
            assert index >= self.indexes.get((node.server, watcher.path), 0), watcher.path
            self.indexes[node.server, watcher.path] = index

    async def put(self, key):
        self.keys[key] = value, _ = b"%d" % self.random.getrandbits(32), False
        if self.random.random() < 0.5:
            await self.http(f"PUT kv/{key}?flags={self.random.randrange(2)}", value)
        else:
            await self.native(vtp.Set(key.encode(), value))

    async def delete(self, key):
        self.keys.pop(key, None)
        if self.random.random() < 0.5:
            await self.http(f"DELETE kv/{key}")
        else:
            await self.native(vtp.Del((key.encode(),)))

    async def delete_tree(self, key):
        self.keys = {name: each for name, each in self.keys.items() if name[:3] != key[:3]}
        await self.http(f"DELETE kv/{key[:3]}?recurse")

    async def expire(self, key, burst=()):
        await self.put(key)
        await self.settle()
        del self.keys[key]
        expiry = vtp.Atomic((), (vtp.ExpireMs(key.encode(), self.random.choice((1, 20))),))
        await self.native(*burst, expiry)

    async def expire_after_burst(self, key):
        """Let the revisions run ahead of the clock."""
        others = [vtp.Del((b"none",))] * 3000
        await self.expire(key, [*others, vtp.Set(key.encode(), b"last")])

    async def end_session(self, key):
        behavior = self.random.choice(("release", "delete"))
        fields = {"TTL": "100s", "Behavior": behavior, "LockDelay": "30ms"}
        session = (await self.http("PUT session/create", fields))["ID"]
        await until(partial(self.http, f"PUT kv/{key}?acquire={session}", b"held"))
        self.keys[key] = b"held", True
        await self.put(self.random.choice([each for each in KEYS if each != key]))
        await self.settle()
        self.keys[key] = b"held", False
        if behavior == "delete":
            del self.keys[key]
        if self.random.random() < 0.3:
            await self.http(f"PUT session/destroy/{session}")
            return
        items = (await self.native(vtp.ReadPrefix(key.encode()))).items
        # The holder ends in 10 ms, and its lock delay 30 ms later.
        ttls = {
            each.key: 40 if each.key.endswith(LOCK) else 10 for each in items if each.expires_at_ms
        }
        await self.native(vtp.Atomic((), tuple(vtp.ExpireMs(*each) for each in ttls.items())))

    async def forget(self, _key):
        """Fill a generation of removals, or overflow it."""
        names = tuple(b"other/%d" % number for number in range(self.random.choice((20, 60))))
        await self.native(vtp.MSet(tuple((name, b"v") for name in names)))
        await self.native(vtp.Del(names))

    async def restore(self, key):
        dump, keys = await self.native(vtp.Backup()), dict(self.keys)
        await self.put(key)
        await self.settle()
        self.keys = keys
        await self.native(vtp.Restore(dump.data.decode()))

    async def restart(self, key):
        """Stop the leader or a follower, right after a delete."""
        await self.delete(key)
        node = self.random.choice((await self.cluster.roles())[:2])
        await node.stop()
        await node.start()
        await self.cluster.roles()

    async def run(self, step_count):
        steps = [self.put] * 5 + [self.delete, self.expire, self.end_session, self.forget] * 2
        steps += [self.delete_tree, self.expire_after_burst, self.restore, self.restart]
        for _ in range(step_count):
            await self.random.choice(steps)(self.random.choice(KEYS))
            await self.settle()


@pytest.mark.long
@pytest.mark.parametrize("seed", [1])
async def test_watchers_see_each_change_under_a_higher_index(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("vaylix_server.waits.removals.GENERATION_BYTES", 5000)
    monkeypatch.setattr("vaylix_consul._blocking._DOUBT_DELAY_MS", 1)
    async with LocalCluster(tmp_path, listen=LISTEN) as cluster, asyncio.TaskGroup() as group:
        await cluster.roles()
        history = History(cluster, Random(seed))
        tasks = [group.create_task(watcher.run()) for watcher in history.watchers]
        await history.run(60)
        for task in tasks:
            task.cancel()
