"""Updates, once keys and watches of all clients against real servers that are killed and frozen."""

from __future__ import annotations

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import pytest

from support.client_kinds import KINDS, call, following, opened
from vaylix_client import connect, errors
from vaylix_server.testing import ClusterProcesses, ServerProcess

pytestmark = pytest.mark.long

QUICK = (
    "--replication-heartbeat-interval-ms=50",
    "--replication-election-timeout-min-ms=500",
    "--replication-election-timeout-max-ms=1000",
)


def test_counts_are_exact_and_watches_end_at_the_final_state_across_failovers(tmp_path):
    done = dict.fromkeys(KINDS, 0)
    is_over = False

    async def count(kind, client):
        while not is_over:
            request = f"once/{kind}/{done[kind]}"
            await call(client.add, "n/added", once=f"{request}/a")
            await call(client.update, "n/updated", increment, once=f"{request}/u")
            done[kind] += 1
            await asyncio.sleep(0.01)

    def increment(old):
        return b"%d" % (int(old or 0) + 1)

    async def follow(client):
        watch = client.watch_prefix("n/")
        while b"end" not in (values := [item.value for item in await following(watch)]):
            pass
        return values

    async def progress(tasks):
        before = dict(done)
        while any(done[kind] < before[kind] + 3 for kind in KINDS):
            for task in (await asyncio.wait(tasks, timeout=0.02))[0]:
                task.result()

    async def scenario(cluster):
        nonlocal is_over
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(16))
        hosts = ",".join("{}:{}".format(*node.address) for node in cluster.nodes.values())
        url = f"vaylix://vaylix:{cluster.password}@{hosts}"
        async with asyncio.timeout(200), AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(opened(kind, url, connect_timeout_seconds=30))
                for kind in KINDS
            ]
            watchers = [asyncio.create_task(follow(client)) for client in clients]
            counters = [
                asyncio.create_task(count(*pair)) for pair in zip(KINDS, clients, strict=True)
            ]
            await progress(counters)
            name = await asyncio.to_thread(cluster.wait_for_leader)
            cluster.nodes[name].kill()
            cluster.start(name)
            await progress(counters)
            await asyncio.to_thread(cluster.wait_until_current, name)
            frozen = cluster.nodes[await asyncio.to_thread(cluster.wait_for_leader)]
            frozen.signal(signal.SIGSTOP)
            await progress(counters)
            is_over = True
            await asyncio.gather(*counters)
            last = clients[0].transaction(once="once/end")
            async with last:
                last.set("n/z", "end")
            total = b"%d" % sum(done.values())
            assert await asyncio.gather(*watchers) == [[total, total, b"end"]] * len(KINDS)

    with ClusterProcesses(tmp_path, *QUICK) as cluster:
        cluster.wait_for_leader()
        asyncio.run(scenario(cluster))
        while cluster.nodes:
            cluster.nodes.popitem()[1].kill()


def test_a_revoked_grant_ends_only_its_watch_and_an_expiry_wakes_another(tmp_path):
    async def scenario(url):
        async with asyncio.timeout(200), await connect(url) as admin, await connect(url) as client:
            await admin.create_user("ann", "a-long-Password-1")
            await admin.create_role("reader")
            await admin.grant_role("reader", "ann")
            for pattern in "a/*", "b/*":
                await admin.grant_permission("read", "reader", pattern=pattern)
            await client.auth("ann", "a-long-Password-1")
            await admin.set("b/k", "1")
            watches = [client.watch_prefix("a/"), client.watch("b/k")]
            await asyncio.gather(*map(following, watches))
            revoked, kept = map(following, watches)
            await admin.revoke_permission("read", "reader", pattern="a/*")
            with pytest.raises(errors.PermissionDeniedError):
                await revoked
            assert await admin.expire("b/k", 0.05)
            assert (await kept).value is None

    with ServerProcess(tmp_path / "data") as server:
        asyncio.run(scenario("vaylix://{}:{}".format(*server.address)))
