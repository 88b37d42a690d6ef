"""The recipes of docs/guide/recipes.md, run as they are written there against a real server."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from inspect import signature
from pathlib import Path
from types import SimpleNamespace

import pytest

import vaylix_client
from vaylix_client import blocking, errors
from vaylix_protocol import hashes
from vaylix_server.testing import ClusterProcesses, ServerProcess

PAGE = Path(__file__).resolve().parents[2] / "docs/guide/recipes.md"
BLOCKS = re.findall(r"```(\w+)\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("recipes") / "data", "--wal-sync=flush") as server:
        yield "vaylix://vaylix:vaylix@{}:{}".format(*server.address)


@pytest.fixture(scope="module")
def recipes():
    names = {}
    for language, code in BLOCKS:
        if language == "python":
            exec(code, names)
    return SimpleNamespace(**names)


def play(url, scenario):
    async def main():
        async with asyncio.timeout(120), await vaylix_client.connect(url) as client:
            await scenario(client)

    asyncio.run(main())


def test_each_block_has_its_test():
    assert [language for language, _ in BLOCKS] == ["python", "sh", *["python"] * 8]


@pytest.mark.medium
def test_a_holder_whose_lock_has_expired_writes_nothing(url, recipes):
    async def scenario(client):
        fences = []

        async def write(report, fence):
            fences.append(fence)
            if report == "late":
                await client.expire("locks/report", 0)
                await recipes.publish(client, warehouse, "successor")

        warehouse = SimpleNamespace(write=write)
        with pytest.raises(errors.ConflictError):
            await recipes.publish(client, warehouse, "late")
        assert await client.get("reports/last") == b"successor"
        assert fences[0] < fences[1] < 2**53

    play(url, scenario)


@pytest.mark.medium
def test_the_cron_job_runs_once(url, tmp_path):
    (tmp_path / "job.sh").write_text('#!/bin/sh\necho "$VAYLIX_LOCK_TOKEN"\nread line\n')
    (tmp_path / "date").write_text("#!/bin/sh\necho 2026-01-01\n")
    for name in ("job.sh", "date"):
        (tmp_path / name).chmod(0o700)
    path = os.pathsep.join([str(tmp_path), str(Path(sys.executable).parent), os.environ["PATH"]])

    def host():
        return subprocess.Popen(
            ["sh", "-c", BLOCKS[1][1]],
            cwd=tmp_path,
            env={"PATH": path, "VAYLIX_URL": url, "HOME": str(tmp_path)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def outcome(process):
        return process.communicate(b"\n")[0], process.returncode

    with host() as first:
        assert int(first.stdout.readline()) > 0
        assert outcome(host()) == (b"", 75)
        assert outcome(first) == (b"OK\n", 0)
    assert outcome(host()) == (b"", 0)


@pytest.mark.medium
def test_a_leader_that_stops_or_loses_its_lock_is_replaced(url, recipes):
    async def scenario(client):
        leaders, events = asyncio.Queue(), asyncio.Queue()

        async def lead(lock):
            events.put_nowait(lock)
            try:
                await asyncio.Future()
            finally:
                events.put_nowait("ended")

        async def announced(address):
            while await leaders.get() != address:
                pass

        async with asyncio.TaskGroup() as tasks:
            follower = tasks.create_task(recipes.follow(client, leaders.put_nowait))
            await announced(None)
            first = tasks.create_task(recipes.campaign(client, "a:1", lead))
            tokens = [(await events.get()).token]
            await announced(b"a:1")
            second = tasks.create_task(recipes.campaign(client, "b:1", lead))
            first.cancel()
            assert await events.get() == "ended"
            lock = await events.get()
            tokens.append(lock.token)
            await announced(b"b:1")
            await client.delete("leader")
            # Instead of waiting 5 s for the renewal that finds out.
            lock._lease.renew_at = 0
            assert await events.get() == "ended"
            tokens.append((await events.get()).token)
            assert tokens == sorted(set(tokens))
            second.cancel()
            follower.cancel()

    play(url, scenario)


@pytest.mark.medium
def test_a_leader_whose_work_ends_or_is_fenced_off_campaigns_again(url, recipes):
    async def scenario(client):
        tokens = []

        async def lead(lock):
            tokens.append(lock.token)
            if len(tokens) == 2:
                await client.delete("leader")
                async with client.transaction() as tx:
                    tx.check(lock)
            elif len(tokens) == 3:
                campaign.cancel()

        campaign = asyncio.create_task(recipes.campaign(client, "a:1", lead))
        await asyncio.wait({campaign})
        assert (campaign.cancelled(), len(set(tokens))) == (True, 3)

    play(url, scenario)


@pytest.mark.medium
def test_an_instance_is_listed_until_it_stops_and_returns_after_a_loss(url, recipes):
    async def scenario(client):
        lists = asyncio.Queue()

        async def listed(*addresses):
            while await lists.get() != list(addresses):
                pass

        async with asyncio.TaskGroup() as tasks:
            watcher = tasks.create_task(recipes.discover(client, "api", lists.put_nowait))
            first, second = (
                tasks.create_task(recipes.register(client, "api", name, f"{name}:1"))
                for name in "ab"
            )
            await listed(b"a:1", b"b:1")
            first.cancel()
            await listed(b"b:1")
            await client.delete("services/api/b")
            await listed()
            await listed(b"b:1")
            second.cancel()
            await listed()
            watcher.cancel()

    play(url, scenario)


@pytest.mark.medium
def test_a_semaphore_admits_as_many_as_its_size_and_no_more(url, recipes):
    async def scenario(client):
        inside, counts, is_full = set(), [], asyncio.Event()

        async def work():
            async with recipes.semaphore(client, "exports", 3) as lock:
                inside.add(lock)
                counts.append(len(inside))
                if len(inside) == 3:
                    is_full.set()
                await is_full.wait()
                await client.ping()
                inside.remove(lock)

        await asyncio.gather(*(work() for _ in range(10)))
        assert (len(counts), max(counts)) == (10, 3)
        assert await client.read_prefix("exports/") == []

    play(url, scenario)


@pytest.mark.medium
def test_the_loss_of_a_slot_does_not_hide_the_cancellation_of_its_holder(url, recipes):
    async def scenario(client):
        is_lost = asyncio.Event()

        async def work():
            async with recipes.semaphore(client, "imports", 1) as lock:
                await client.delete(lock.name)
                is_lost.set()
                await asyncio.Event().wait()

        holder = asyncio.create_task(work())
        await is_lost.wait()
        holder.cancel()
        with pytest.raises(asyncio.CancelledError):
            await holder

    play(url, scenario)


@pytest.mark.medium
def test_each_configuration_is_of_one_moment(url, recipes):
    async def scenario(client):
        states = asyncio.Queue()
        watcher = asyncio.create_task(recipes.keep_current(client, states.put_nowait))
        assert await states.get() == {}
        for number in range(20):
            await recipes.move_database(client, str(number), str(number))
        while (state := await states.get())["config/db/host"] != b"19":
            assert state["config/db/host"] == state["config/db/port"]
        watcher.cancel()

    play(url, scenario)


@pytest.mark.medium
def test_the_mirror_keeps_a_key_whose_value_was_replaced_and_ends_equal(url, recipes):
    class Values(dict):
        def pop(self, key, default):
            removed.append(key)
            return super().pop(key, default)

    async def scenario(client):
        async def has(expected):
            while values != expected:
                await asyncio.sleep(0.01)

        await client.mset({"m/large": "", "m/gone": "1", "m/hash": "2"})
        task = asyncio.create_task(recipes.mirror(client, "m/", values))
        await has({"m/large": b"", "m/gone": b"1", "m/hash": b"2"})
        async with client.transaction() as tx:
            tx.set("m/large", bytes(100_000))
            tx.set("m/large", "last")
            tx.expire("m/large", 100)
        await client.delete("m/gone")
        await client.set_typed("m/hash", hashes.encode_hash({b"field": b"1"}), hashes.KIND)
        await has({"m/large": b"last"})
        assert removed == ["m/gone", "m/hash"]
        task.cancel()

    values, removed = Values(stale=b""), []
    play(url, scenario)


@pytest.mark.medium
def test_the_rate_limit_ends_with_its_window(url, recipes):
    async def scenario(client):
        waits = [await recipes.seconds_to_wait(client, "ann", limit=2) for _ in range(4)]
        assert waits[:2] == [0, 0]
        assert 0 < waits[3] <= waits[2] <= 60
        await client.expire("rate/ann", 0)
        assert await recipes.seconds_to_wait(client, "ann", limit=2) == 0

    play(url, scenario)


@pytest.mark.medium
def test_a_repeated_payment_counts_once(url, recipes):
    async def scenario(client):
        balances = [await recipes.pay(client, request, "ann", 5) for request in "aba"]
        assert (balances, await client.get("revenue")) == ([-5, -10, -5], b"10")
        with pytest.raises(errors.OnceKeyInUseError):
            await recipes.pay(client, "a", "ann", 6)

    play(url, scenario)


@pytest.mark.medium
def test_a_lock_needs_the_rights_to_read_and_write_its_key_and_no_others(url):
    with blocking.connect(url) as admin:
        admin.create_user("worker", "Meadow-House-42")
        admin.create_role("locker")
        admin.grant_role("locker", "worker")
        admin.grant_permission("write", "locker", pattern="locks/*")
        with blocking.connect(url, user="worker", password="Meadow-House-42") as worker:
            with pytest.raises(errors.PermissionDeniedError, match="read and write"):
                worker.lock("locks/a").__enter__()
            admin.grant_permission("read", "locker", pattern="locks/*")
            with admin.lock("locks/a"), pytest.raises(errors.LockTimeoutError):
                worker.lock("locks/a", wait=0.05).acquire()
            with worker.lock("locks/a") as lock:
                lock.set_value("changed")
                with worker.transaction() as tx:
                    tx.check(lock)
                    tx.set("locks/a/note", "")
                assert admin.read("locks/a").lock_value == b"changed"
        assert not admin.exists("locks/a")


@pytest.mark.long
def test_holders_and_waiters_outlast_a_leader_that_stops_answering(tmp_path):
    """Both kinds of client hold a lock; the leader stops before their first renewals."""

    def successor_token():
        with threads.lock("a") as lock:
            return lock.token

    async def scenario(client):
        async with client.lock("a", ttl=24) as first:
            with threads.lock("b", ttl=24) as second:
                waiter = executor.submit(successor_token)
                before = await client.read_many("a", "b")
                os.kill(leader.pid, signal.SIGSTOP)
                # Instead of waiting for them.
                first._lease.renew_at = second._lease.renew_at = 0
                for old in before:
                    while (await read(client, old.key)).expires_at_ms <= old.expires_at_ms:
                        await asyncio.sleep(0.1)
                assert not waiter.done()
        assert await asyncio.wrap_future(waiter) > second.token > first.token

    async def read(client, key):
        while True:
            try:
                return await client.read(key)
            except errors.ClientError as error:
                if not error.retryable:
                    raise

    with ClusterProcesses(tmp_path, "--wal-sync=flush") as cluster:
        name = cluster.wait_for_leader()
        hosts = ",".join("{}:{}".format(*node.address) for node in cluster.nodes.values())
        url = f"vaylix://vaylix:{cluster.password}@{hosts}"
        leader = cluster.nodes.pop(name)
        try:
            with ThreadPoolExecutor() as executor, blocking.Pool(url) as threads:
                play(url, scenario)
        finally:
            leader.kill()
            while cluster.nodes:
                cluster.nodes.popitem()[1].kill()


def on_any_server():
    """Return the tests that take `url`, and their other fixture, for a module with its own URL."""
    tests = {name: each for name, each in globals().items() if name.startswith("test_")}
    chosen = {name: each for name, each in tests.items() if "url" in signature(each).parameters}
    return chosen | {"recipes": recipes}
