"""The CPU time that watchers cost three servers, for the rows of `many_clients`.

A watcher only searches the bytes that it receives for values. Otherwise this process could not keep
up with a stream, and the servers would be measured at a lower rate.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from typing import TYPE_CHECKING

from _coordination_clients import connect

import vaylix_client

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from contextlib import AsyncExitStack

    from _coordination_clients import Client
    from _load import Group

CHANGES = 30
PREFIX_KEYS = 10_000
FILL_BATCH = 100
STREAM_RATE = 5000
STREAM_SECONDS = 2
STREAM_BATCH = 50
STREAM_KEYS = 1000
IDLE_SECONDS = 4.5
SETTLE_SECONDS = 1.5
TIMEOUT_SECONDS = 120
# A value is several copies of its mark, since the end of a frame or of a read may cut one in two.
_MARK_START = b"VALUE"
_COPIES = 4
_serial = itertools.count()


def new_mark() -> bytes:
    return b"%b%011d" % (_MARK_START, next(_serial))


class Watchers:
    """All watchers of a row, and the client that writes for them."""

    def __init__(self, stack: AsyncExitStack, group: Group, writer: Client) -> None:
        self._stack = stack
        self._group = group
        self.writer = writer
        # The copies of marks that all watchers together have received.
        self.mark_count = 0
        self._all: set[object] = set()
        self._behind: set[object] = set()
        self._awaited = new_mark()
        self._all_have_it = asyncio.Event()

    async def add(self, name: bytes, *, is_prefix: bool = False) -> None:
        client = await _open(self._stack, self._group)
        await client.watch(name, is_prefix=is_prefix)
        assert client.wire.transport is not None
        client.wire.transport.set_protocol(watcher := _Watcher(self))
        self._all.add(watcher)

    async def add_python_client(self, key: bytes) -> None:
        url = f"vaylix://127.0.0.1:{self._group.nodes[0][0]}"
        client = await vaylix_client.connect(url, authenticate=False)
        watch = (await self._stack.enter_async_context(client)).watch(key)
        await anext(watch)

        async def read() -> None:
            async for item in watch:
                self.note(watch, item.value or b"")

        self._stack.callback(asyncio.create_task(read()).cancel)
        self._all.add(watch)

    def note(self, watcher: object, data: bytes) -> None:
        self.mark_count += data.count(_MARK_START)
        if self._awaited in data:
            self._behind.discard(watcher)
            if not self._behind:
                self._all_have_it.set()

    async def change(self, keys: Sequence[bytes]) -> None:
        """Give the keys one new value, and return when all watchers have it."""
        self._awaited, self._behind = new_mark(), set(self._all)
        self._all_have_it.clear()
        for key in keys:
            await self.writer.put(key, self._awaited * _COPIES)
        await asyncio.wait_for(self._all_have_it.wait(), TIMEOUT_SECONDS)

    async def cost_of(self, work: Callable[[], Awaitable[None]]) -> float:
        """Return the CPU time of `work`, less what the servers would have used while idle."""
        await asyncio.sleep(SETTLE_SECONDS)
        idle = await cpu_seconds_during(self._group, asyncio.sleep(SETTLE_SECONDS))
        started = time.monotonic()
        used = await cpu_seconds_during(self._group, work())
        return used - idle / SETTLE_SECONDS * (time.monotonic() - started)

    async def cost_of_change(self, key: bytes) -> float:
        """Return the CPU time for each watcher and change. Changes do not overlap."""

        async def write() -> None:
            for _ in range(CHANGES):
                await self.change([key])

        await self.change([key])
        return await self.cost_of(write) / CHANGES / len(self._all)


class _Watcher(asyncio.Protocol):
    def __init__(self, watchers: Watchers) -> None:
        self._watchers = watchers

    def data_received(self, data: bytes) -> None:
        self._watchers.note(self, data)


async def _open(stack: AsyncExitStack, group: Group) -> Client:
    client = await connect(group.target())
    assert client.wire.transport is not None
    stack.callback(client.wire.transport.close)
    return client


async def _begin(stack: AsyncExitStack, group: Group) -> tuple[Watchers, bytes]:
    """Return no watchers yet, and a name that no earlier round has used."""
    return Watchers(stack, group, await _open(stack, group)), b"watched%d/" % next(_serial)


async def cpu_seconds_during(group: Group, work: Awaitable[object]) -> float:
    before = sum(group.cpu_seconds())
    await work
    return sum(group.cpu_seconds()) - before


async def measure_key(stack: AsyncExitStack, group: Group, count: int) -> float:
    watchers, key = await _begin(stack, group)
    for _ in range(count):
        await watchers.add(key)
    return await watchers.cost_of_change(key)


async def measure_clients(stack: AsyncExitStack, group: Group, count: int) -> float:
    """Do the same with `watch` of the asyncio client. etcd keeps its plain watchers."""
    watchers, key = await _begin(stack, group)
    for _ in range(count):
        await (watchers.add if group.protocol == "etcd" else watchers.add_python_client)(key)
    return await watchers.cost_of_change(key)


async def measure_prefix(stack: AsyncExitStack, group: Group, count: int) -> float:
    watchers, prefix = await _begin(stack, group)
    keys = [b"%b%d" % (prefix, number) for number in range(PREFIX_KEYS)]
    for start in range(0, PREFIX_KEYS, FILL_BATCH):
        await watchers.writer.put_all(keys[start : start + FILL_BATCH], bytes(64))
    for _ in range(count):
        await watchers.add(prefix, is_prefix=True)
    return await watchers.cost_of_change(keys[0])


async def measure_stream(stack: AsyncExitStack, group: Group, count: int) -> float:
    """Return the CPU time for each change. A system that falls behind goes on at its own rate."""
    watchers, prefix = await _begin(stack, group)
    for _ in range(count):
        await watchers.add(prefix, is_prefix=True)
    keys = itertools.cycle([b"%b%d" % (prefix, number) for number in range(STREAM_KEYS)])
    total = STREAM_RATE * STREAM_SECONDS

    async def write() -> None:
        started = time.monotonic()
        for written in range(0, total, STREAM_BATCH):
            await asyncio.sleep(started + written / STREAM_RATE - time.monotonic())
            pairs = [(next(keys), new_mark() * _COPIES) for _ in range(STREAM_BATCH)]
            await watchers.writer.put_each(pairs)
        await watchers.change([next(keys)])
        rate = total / (time.monotonic() - started)
        print(f"the stream of {group.protocol} has {rate:.0f} changes a second", file=sys.stderr)

    used = await watchers.cost_of(write)
    assert watchers.mark_count > 0.99 * _COPIES * total * count, "watchers have missed changes"
    return used / total


async def measure_idle(stack: AsyncExitStack, group: Group, count: int) -> float:
    """Return the whole CPU time of a second. Each watcher has a key of its own."""
    watchers, prefix = await _begin(stack, group)
    keys = [b"%b%d" % (prefix, number) for number in range(count)]
    for key in keys:
        await watchers.add(key)
    await asyncio.sleep(SETTLE_SECONDS)
    used = await cpu_seconds_during(group, asyncio.sleep(IDLE_SECONDS))
    # A watch that had ended would have cost nothing.
    await watchers.change(keys)
    return used / IDLE_SECONDS


MEASURES = {
    "watchers": measure_key,
    "clients": measure_clients,
    "prefix": measure_prefix,
    "stream": measure_stream,
    "idle": measure_idle,
}
