"""Watches, prefixes and locks on one server with a million keys, beside one etcd with the same.

Both sync each write, and neither asks for a login. Without etcd its column stays empty.
"""

from __future__ import annotations

import asyncio
import shutil
import statistics
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from _coordination_clients import connect, connect_vaylix
from _etcd import start_etcd
from _load import KEYS, Target, build_load_generator, put_load, read_options, start_server

import vaylix_client
import vaylix_protocol as vtp
from vaylix_server.system.descriptors import provide_descriptors

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Awaitable, Callable, Sequence

PREFIX_KEYS = 20
# The most that etcd takes in a transaction, by default.
FILL_BATCH = 128
FILL_CONNECTIONS = 16
HOT_KEYS = 10_000
HOT_WATCHERS = 100


def report(name: str, cells: Sequence[str]) -> None:
    print(f"| {name} | {' | '.join([*cells, ''][:2])} |", flush=True)


def percentiles(seconds: list[float], ranks: Sequence[int] = (50, 99)) -> str:
    ordered = sorted(seconds)
    return " / ".join(f"{ordered[(len(ordered) - 1) * rank // 100] * 1000:.2f}" for rank in ranks)


async def time_of(operation: Awaitable[object]) -> float:
    started = time.perf_counter()
    await operation
    return time.perf_counter() - started


async def fill(target: Target, keys: int) -> None:
    starts = iter(range(0, keys, FILL_BATCH))

    async def write() -> None:
        client = await connect(target)
        for start in starts:
            numbers = range(start, min(keys, start + FILL_BATCH))
            await client.put_all([b"bench:%08d" % number for number in numbers], bytes(64))

    await asyncio.gather(*(write() for _ in range(FILL_CONNECTIONS)))
    client = await connect(target)
    await client.put_all([b"config/%d" % number for number in range(PREFIX_KEYS)], bytes(64))


async def measure_index(target: Target) -> None:
    reader, other = await connect_vaylix(target), await connect_vaylix(target)
    first = asyncio.create_task(time_of(reader.read_prefix(b"config/", PREFIX_KEYS)))
    waits = []
    while not first.done():
        waits.append(await time_of(other.ask(vtp.Get(b"config/0"))))
    report("the first read of a prefix, which builds the index, s", [f"{first.result():.1f}"])
    report("GET meanwhile, p99 / longest ms", [percentiles(waits, (99, 100))])


async def measure_prefix(targets: list[Target], samples: int) -> None:
    cells = []
    for target in targets:
        read = partial((await connect(target)).read_prefix, b"config/", PREFIX_KEYS)
        cells.append(percentiles([await time_of(read()) for _ in range(samples)]))
    report(f"a prefix of {PREFIX_KEYS} keys, p50 / p99 ms", cells)


async def measure_wake_up(targets: list[Target], samples: int) -> None:
    after_reply, after_request = [], []
    for target in targets:
        watcher, writer = await connect(target), await connect(target)
        await watcher.watch(b"flag")
        times = []
        for number in range(samples):
            await asyncio.sleep(0.002)
            value = b"value %d" % number
            times.append(
                (await time_of(writer.put(b"flag", value)), await time_of(watcher.expect(value)))
            )
        await watcher.end_watch()
        after_reply.append(percentiles([delay for _, delay in times]))
        after_request.append(percentiles([write + delay for write, delay in times]))
    report("a watcher has the value after the acknowledgement, p50 / p99 ms", after_reply)
    report("the same after the write was sent", after_request)


async def measure_locks(targets: list[Target], options: Namespace) -> None:
    async with await vaylix_client.connect(
        f"vaylix://{targets[0].host}:{targets[0].port}", authenticate=False
    ) as client:

        async def with_client() -> None:
            async with client.lock("lock"):
                pass

        async def rate_of(cycle: Callable[[], Awaitable[None]]) -> float:
            count, started = 0, time.perf_counter()
            while (seconds := time.perf_counter() - started) < options.seconds / 2:
                await cycle()
                count += 1
            return count / seconds

        cycles = [with_client] + [(await connect(target)).lock_and_unlock for target in targets]
        rounds = [[await rate_of(cycle) for cycle in cycles] for _ in range(options.rounds)]
    rates = [f"{statistics.median(column):.0f}" for column in zip(*rounds, strict=True)]
    report("lock and unlock, a second", rates[1:])
    report("the same with `lock` of the asyncio client", rates[:1])


async def measure_idle_watchers(
    targets: list[Target], binary: Path, depth: int, options: Namespace
) -> None:
    """Half of the watchers have a key, and half a prefix."""
    watchers = {each: [await connect(each) for _ in range(options.watchers)] for each in targets}
    rates = defaultdict(list)
    load = partial(put_load, binary, workload="set", keys=KEYS, seconds=options.seconds)
    for number in range(options.rounds):
        for target in targets:
            for is_watched in (False, True) if number % 2 else (True, False):
                active = watchers[target] if is_watched else []
                await asyncio.gather(
                    *(
                        each.watch(b"idle/%d/" % position, is_prefix=position % 2 == 0)
                        for position, each in enumerate(active)
                    )
                )
                await asyncio.sleep(0.15)
                figures = load(target, (50, depth))
                assert figures.errors == 0
                rates[target, is_watched].append(figures.rate)
                await asyncio.gather(*(each.end_watch() for each in active))
    cells = []
    for target in targets:
        unwatched, watched = (statistics.median(rates[target, each]) for each in (False, True))
        cells.append(f"{unwatched:.0f} / {watched:.0f} ({watched / unwatched:.2f})")
        for watcher in watchers[target]:
            assert watcher.wire.transport is not None
            watcher.wire.transport.close()
    report(f"SET/s at 50x{depth}, without / with {options.watchers} idle watchers", cells)


async def measure_hot_prefix(target: Target, samples: int) -> None:
    """Let watchers follow a large prefix while one of its keys is written."""
    writer = await connect_vaylix(target)
    keys = [b"hot/%d" % number for number in range(HOT_KEYS)]
    await writer.wire.ask_all([vtp.Set(key, b"v") for key in keys])

    for _ in range(HOT_WATCHERS):
        await (await connect_vaylix(target)).watch(b"hot/", is_prefix=True)
    waits = [await time_of(writer.put(keys[0], b"v")) for _ in range(samples)]
    name = f"SET below a prefix of {len(keys)} keys with {HOT_WATCHERS} watchers, p50 / p99 ms"
    report(name, [percentiles(waits)])


async def measure(targets: list[Target], binary: Path, options: Namespace) -> None:
    # Vaylix comes last, so that etcd has finished its background work when measuring begins.
    for target in reversed(targets):
        await fill(target, options.keys)
    print("| case | vaylix | etcd |\n| --- | --- | --- |")
    await measure_wake_up(targets, options.samples)
    await measure_locks(targets, options)
    await measure_index(targets[0])
    await measure_prefix(targets, options.samples)
    await measure_idle_watchers(targets, binary, 1, options)
    await measure_idle_watchers(targets[:1], binary, 16, options)
    await measure_hot_prefix(targets[0], max(1, options.samples // 10))


def main() -> None:
    options = read_options(__doc__, seconds=0.5, keys=1_000_000, watchers=1000, samples=1000)
    provide_descriptors(4 * options.watchers)
    # Not below /tmp, which may be memory: both must meet a real disk.
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name, ExitStack() as ends:
        binary = build_load_generator(Path(name))
        process, target = start_server(Path(name), "--disable-auth")
        ends.callback(process.wait)
        ends.callback(process.terminate)
        targets = [target]
        if shutil.which("etcd") is None:
            print("without etcd, which is not installed: apt-get install -y etcd-server")
        else:
            targets.append(ends.enter_context(start_etcd(Path(name), 1)).target())
        asyncio.run(measure(targets, binary, options))


if __name__ == "__main__":
    main()
