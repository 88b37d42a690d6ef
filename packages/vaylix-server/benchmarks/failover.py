"""How long writes stall after the leader of three nodes is killed.

The nodes run with their defaults. One client writes without a pause; it knows all nodes, and finds
the new leader itself. The stall lasts from the kill to the first write that is answered.
Ctrl-C ends the measurement early.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from vaylix_client.aio import Client, connect
from vaylix_client.errors import ClientError
from vaylix_server.testing import ClusterProcesses

# What the median stall should not exceed.
TARGET_SECONDS = 0.5
# Of writing before each kill: the restarted node gets all its links, and the moment varies.
CALM_SECONDS = (0.6, 1.0)


async def wait_for_write(client: Client, value: str) -> float:
    """Return the time at which a write was answered; one that fails is followed by another."""
    while True:
        try:
            await client.set("key", value)
        except ClientError:
            await asyncio.sleep(0)
        else:
            return time.monotonic()


async def measure(cluster: ClusterProcesses, kills: int, waits: list[float]) -> None:
    """Kill the leader again and again; note how long each next write took, in seconds."""
    hosts = ",".join(f"127.0.0.1:{node.address[1]}" for node in cluster.nodes.values())
    async with await connect(f"vaylix://vaylix:{cluster.password}@{hosts}") as client:
        for number in range(1, kills + 1):
            leader = await asyncio.to_thread(cluster.wait_for_leader)
            end = time.monotonic() + random.uniform(*CALM_SECONDS)
            while await wait_for_write(client, f"before {number}") < end:
                pass
            killed = time.monotonic()
            cluster.nodes[leader].signal(9)
            waits.append(await wait_for_write(client, f"after {number}") - killed)
            cluster.nodes[leader].kill()
            await asyncio.to_thread(cluster.start(leader).wait_until_listening)
            await asyncio.to_thread(cluster.wait_until_current, leader)
            print(f"\r{number} of {kills}", end="", file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    kills = parser.parse_args().kills
    # Not below /tmp, which may be memory: syncs must meet a real disk.
    with (
        tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name,
        ClusterProcesses(Path(name)) as cluster,
    ):
        waits: list[float] = []
        with suppress(KeyboardInterrupt):
            asyncio.run(measure(cluster, kills, waits))
    if not waits:
        sys.exit("no leader was killed")
    print(file=sys.stderr)
    waits.sort()
    within = sum(wait <= TARGET_SECONDS for wait in waits)
    print(f"| kills | within {TARGET_SECONDS} s | median stall s | 99 % s | longest s |")
    print("| --- | --- | --- | --- | --- |")
    percentile = waits[max(0, len(waits) * 99 // 100 - 1)]
    print(
        f"| {len(waits)} | {within} | {statistics.median(waits):.2f} | {percentile:.2f} "
        f"| {waits[-1]:.2f} |"
    )


if __name__ == "__main__":
    main()
