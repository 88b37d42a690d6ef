"""What watchers and prefixes cost, and how soon a watcher has a new value, on one server.

It holds a million keys. Rates are those of SETs to keys that nobody watches.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from _load import KEYS, Figures, Target, build_load_generator, put_load, read_options, start_server

import vaylix_protocol as vtp
from vaylix_server.system.descriptors import provide_descriptors
from vaylix_server.testing import WireClient

if TYPE_CHECKING:
    from collections.abc import Callable

WATCHERS = 1000
SAMPLES = 1000
ABSENT = vtp.Tag(0, 0)


async def connect(target: Target) -> WireClient:
    loop = asyncio.get_running_loop()
    _, client = await loop.create_connection(WireClient, target.host, int(target.port))
    await client.say_hello()
    return client


async def time_of(client: WireClient, command: vtp.Command) -> float:
    started = time.perf_counter()
    reply = await client.ask(command)
    assert not isinstance(reply, vtp.ErrorReply), reply
    return time.perf_counter() - started


def report(name: str, seconds: list[float]) -> None:
    seconds.sort()
    p50, p99, longest = (seconds[(len(seconds) - 1) * each // 100] * 1000 for each in (50, 99, 100))
    print(f"{name}: p50 {p50:.2f} ms, p99 {p99:.2f} ms, longest {longest:.2f} ms", flush=True)


async def measure_index(target: Target) -> None:
    reader, other = await connect(target), await connect(target)
    await other.ask_all([vtp.Set(b"config/%d" % number, b"v") for number in range(20)])
    read = vtp.ReadPrefix(b"config/")
    first, waits = asyncio.create_task(time_of(reader, read)), []
    while not first.done():
        waits.append(await time_of(other, vtp.Get(b"config/0")))
    print(f"the first READ PREFIX builds the index: {first.result():.1f} s")
    report("GET meanwhile", waits)
    report("READ PREFIX of 20 keys", [await time_of(reader, read) for _ in range(SAMPLES)])


async def measure_wake_up(target: Target) -> None:
    watcher, writer = await connect(target), await connect(target)
    delays, tag = [], ABSENT
    for _ in range(SAMPLES):
        watcher.send(vtp.Wait(vtp.WAIT_MS_MAX, (vtp.Selector(b"flag", tag),)))
        await asyncio.sleep(0.002)
        await writer.ask(vtp.Set(b"flag", b"v"))
        acknowledged = time.perf_counter()
        await watcher.receive()
        items = await watcher.ask(vtp.Read((b"flag",)))
        delays.append(time.perf_counter() - acknowledged)
        assert isinstance(items, vtp.Items)
        tag = items.items[0].tag
    report("from the acknowledgement to the watcher's value", delays)


async def measure_hot_prefix(target: Target) -> None:
    """Let a hundred watchers follow the largest prefix while one of its keys is written."""
    writer = await connect(target)
    await writer.ask_all([vtp.Set(b"hot/%d" % each, b"v") for each in range(vtp.PREFIX_KEYS_MAX)])

    async def follow(watcher: WireClient) -> None:
        while True:
            page = await watcher.ask(vtp.ReadPrefix(b"hot/", None, 1))
            assert isinstance(page, vtp.ItemPage)
            selector = vtp.Selector(b"hot/", page.tag or ABSENT, is_prefix=True)
            await watcher.ask(vtp.Wait(vtp.WAIT_MS_MAX, (selector,)))

    tasks = [asyncio.create_task(follow(await connect(target))) for _ in range(100)]
    waits = [await time_of(writer, vtp.Set(b"hot/0", b"v")) for _ in range(SAMPLES // 10)]
    report("SET below a prefix of 10 000 keys with 100 watchers", waits)
    for task in tasks:
        task.cancel()


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def measure_writes(
    target: Target, pid: int, load: Callable[[], Figures], rounds: int
) -> None:
    watchers = [await connect(target) for _ in range(WATCHERS)]
    found: dict[str, list[tuple[float, float]]] = {"nothing": [], "keys": [], "prefixes": []}
    for _ in range(rounds):
        for kind, figures in found.items():
            waiting = [] if kind == "nothing" else watchers
            for number, watcher in enumerate(waiting):
                selector = vtp.Selector(b"idle/%d/" % number, ABSENT, kind == "prefixes")
                watcher.send(vtp.Wait(vtp.WAIT_MS_MAX, (selector,)))
            await asyncio.sleep(0.5)
            before = cpu_seconds(pid)
            rate = load().rate
            figures.append((rate, rate / (cpu_seconds(pid) - before)))
            for watcher in waiting:
                await watcher.ask(vtp.Ping())
                await watcher.receive()
    medians = {
        kind: list(map(statistics.median, zip(*runs, strict=True))) for kind, runs in found.items()
    }
    for kind, (rate, per_cpu) in medians.items():
        print(
            f"{WATCHERS} clients watch {kind}: {rate:.0f} SET/s, "
            f"{rate / medians['nothing'][0]:.2f} of the rate, "
            f"{medians['nothing'][1] / per_cpu:.2f} of the CPU time for each",
            flush=True,
        )


def main() -> None:
    options = read_options(__doc__)
    provide_descriptors(2 * WATCHERS)
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        binary = build_load_generator(Path(name))
        process, target = start_server(Path(name), "--disable-auth")
        try:
            put_load(binary, target, (50, 64), "fill", keys=1_000_000, seconds=0)
            asyncio.run(measure_index(target))
            asyncio.run(measure_wake_up(target))
            load = partial(
                put_load, binary, target, (50, 16), "set", keys=KEYS, seconds=options.seconds
            )
            asyncio.run(measure_writes(target, process.pid, load, options.rounds))
            asyncio.run(measure_hot_prefix(target))
        finally:
            process.terminate()
            process.wait()


if __name__ == "__main__":
    main()
