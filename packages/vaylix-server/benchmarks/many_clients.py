"""Many waiters of a lock and many watchers on three nodes, beside an etcd of three nodes.

The last row has the transactions of many tasks on one server, beside redis-py on a durable Valkey.
Each waiter and watcher has a connection of its own to the leader. No server requires a login.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import secrets
import shutil
import statistics
import time
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import TYPE_CHECKING, TypeAlias

import redis.asyncio
from _etcd import GrpcClient, field, start_etcd
from _load import (
    Group,
    Target,
    find_redis,
    group_of,
    running,
    start_redis,
    start_server,
    workplace,
)
from _watchers import MEASURES as WATCH_MEASURES
from _watchers import cpu_seconds_during

import vaylix_client
from vaylix_server.system.descriptors import provide_descriptors
from vaylix_server.testing import ClusterProcesses

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from contextlib import AbstractAsyncContextManager
    from pathlib import Path

ROWS = (
    *("waiters-100", "waiters-1000", "watchers-100", "watchers-1000", "clients-100"),
    *("prefix-100", "stream-100", "idle-300", "idle-3000", "transactions-50"),
)
# A client has further connections for its WAITs and for the renewal of its locks.
CONNECTIONS_MAX = 10_000
TRANSACTIONS = 2000
HOLD_SECONDS = 0.001
LEASE_SECONDS = 600
_serial = itertools.count()


class VaylixUser:
    def __init__(self, client: vaylix_client.Client) -> None:
        self._client = client

    def lock(self, name: bytes) -> AbstractAsyncContextManager[object]:
        return self._client.lock(name)


class EtcdUser:
    """The numbers of fields are those of etcd's rpc.proto and v3lock.proto."""

    def __init__(self, wire: GrpcClient, lease: int) -> None:
        self._wire = wire
        self._lease = lease

    @asynccontextmanager
    async def lock(self, name: bytes) -> AsyncIterator[None]:
        reply = await self._wire.ask("Lock/Lock", field(1, name) + field(2, self._lease))
        yield
        await self._wire.ask("Lock/Unlock", field(1, reply[reply.rindex(name) :]))


User: TypeAlias = VaylixUser | EtcdUser


async def connect(stack: AsyncExitStack, group: Group) -> User:
    port = group.nodes[0][0]
    if group.protocol != "etcd":
        client = await vaylix_client.connect(f"vaylix://127.0.0.1:{port}", authenticate=False)
        return VaylixUser(await stack.enter_async_context(client))
    loop = asyncio.get_running_loop()
    transport, wire = await loop.create_connection(GrpcClient, "127.0.0.1", port)
    stack.callback(transport.close)
    lease = 1 + secrets.randbits(60)
    await wire.ask("Lease/LeaseGrant", field(1, LEASE_SECONDS) + field(2, lease))
    return EtcdUser(wire, lease)


async def settle(users: Sequence[User]) -> None:
    """Let all users connect and begin to wait. etcd has no cheap way to ask for that."""
    await asyncio.sleep(1 + len(users) / 300)


async def measure_waiters(stack: AsyncExitStack, group: Group, count: int) -> float:
    """Return the CPU time for each waiter, from the first release to the last."""
    first, *users = [await connect(stack, group) for _ in range(count + 1)]
    name, holders = b"lock%d" % next(_serial), []

    async def take(user: User) -> None:
        async with user.lock(name):
            holders.append(user)
            await asyncio.sleep(HOLD_SECONDS)
            assert holders.pop() is user, "two concurrent holders"

    async with first.lock(name):
        waiters = asyncio.gather(*map(take, users))
        await settle(users)
    return await cpu_seconds_during(group, waiters) / len(users)


MEASURES = {"waiters": measure_waiters, **WATCH_MEASURES}


async def measure_group(group: Group, kind: str, count: int) -> float:
    async with AsyncExitStack() as stack:
        return await MEASURES[kind](stack, group, count)


async def measure_transactions(target: Target, tasks: int) -> float:
    """Return the elapsed time for each transaction. The tasks share one client."""
    async with AsyncExitStack() as stack:
        if target.protocol == "resp":
            peer = redis.asyncio.Redis(host=target.host, port=int(target.port))
            await stack.enter_async_context(peer)

            async def transact() -> None:
                async with peer.pipeline(transaction=True) as block:
                    block.set("a", bytes(64))
                    block.incr("n")
                    block.expire("n", 60)
                    await block.execute()
        else:
            url = f"vaylix://{target.host}:{target.port}"
            client = await vaylix_client.connect(url, authenticate=False)
            await stack.enter_async_context(client)

            async def transact() -> None:
                async with client.transaction() as block:
                    block.set("a", bytes(64))
                    block.incr("n")
                    block.expire("n", 60)

        async def repeat(count: int) -> None:
            for _ in range(count):
                await transact()

        await asyncio.gather(*(repeat(1) for _ in range(tasks)))
        started = time.perf_counter()
        await asyncio.gather(*(repeat(TRANSACTIONS // tasks) for _ in range(tasks)))
        return (time.perf_counter() - started) / TRANSACTIONS


def measure_row(row: str, directory: Path, rounds: int) -> list[list[float]]:
    """Return the seconds of Vaylix and of its peer in each round, on new servers."""
    kind, count = row.split("-")
    with ExitStack() as stack:
        if kind == "transactions":
            ours = start_server(directory, "--disable-auth")
            targets = [stack.enter_context(running(ours))]
            targets.append(stack.enter_context(running(start_redis(directory, find_redis()))))
            return [
                [asyncio.run(measure_transactions(each, int(count))) for each in targets]
                for _ in range(rounds)
            ]
        flags = ("--disable-auth", f"--max-connections={CONNECTIONS_MAX}")
        groups = [group_of(stack.enter_context(ClusterProcesses(directory / "vaylix", *flags)))]
        groups.append(stack.enter_context(start_etcd(directory, 3)))
        return [
            [asyncio.run(measure_group(each, kind, int(count))) for each in groups]
            for _ in range(rounds)
        ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if shutil.which("etcd") is None:
        print("skipped, since etcd is not installed: apt-get install -y etcd-server")
        return
    provide_descriptors(CONNECTIONS_MAX)
    print("| row | Vaylix µs | peer µs | multiple | range |\n| --- | --- | --- | --- | --- |")
    for row in options.rows:
        with workplace() as (directory, _):
            rounds = measure_row(row, directory, options.rounds)
        ours, theirs = (1e6 * statistics.median(column) for column in zip(*rounds, strict=True))
        multiples = [own / other for own, other in rounds]
        print(
            f"| {row} | {ours:.0f} | {theirs:.0f} | {statistics.median(multiples):.2f} "
            f"| {min(multiples):.2f} to {max(multiples):.2f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
