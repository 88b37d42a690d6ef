"""How long a client waits for its next write after the leader of three nodes is killed.

The nodes run with their defaults. One client writes without a pause; it knows all nodes, and finds
the new leader itself. The wait begins with the kill and ends with the first write that is answered.
Ctrl-C ends the measurement early.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from vaylix_client.aio import Client, connect
from vaylix_client.errors import ClientError
from vaylix_server.testing import ClusterProcesses

# The default upper bound of the election timeout.
ELECTION_SECONDS = 3.0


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
            await wait_for_write(client, f"before {number}")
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
    within = sum(wait <= 2 * ELECTION_SECONDS for wait in waits)
    print("| kills | within two election timeouts | median s | 99 % s | longest s |")
    print("| --- | --- | --- | --- | --- |")
    percentile = waits[max(0, len(waits) * 99 // 100 - 1)]
    print(
        f"| {len(waits)} | {within} | {statistics.median(waits):.2f} | {percentile:.2f} "
        f"| {waits[-1]:.2f} |"
    )


if __name__ == "__main__":
    main()
