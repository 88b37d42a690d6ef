"""A cache that evicts, beside a synced Valkey or Redis with `allkeys-lru`, on the Redis port.

It measures the hit rate of three nodes, the CPU time of a SET that evicts, and the errors of such
SETs at full speed. Switches choose among the three; without any, all run.
"""

from __future__ import annotations

import random
import statistics
import time
from contextlib import contextmanager
from itertools import accumulate, cycle
from typing import TYPE_CHECKING

import redis
from _load import (
    Target,
    find_redis,
    free_port,
    put_load,
    read_options,
    running,
    start_redis,
    start_server,
    workplace,
)

from vaylix_server.testing import ClusterProcesses

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterator
    from pathlib import Path

    from _load import Figures

VALUE = b"v" * 256
ZIPF_KEYS, ZIPF_EXPONENT, READS, READS_PER_REQUEST = 100_000, 0.99, 400_000, 100
# Valkey notes the last use of a key in whole seconds, so its LRU needs a run of many seconds.
READS_PER_SECOND = 10_000
ZIPF_CACHE_BYTES = 5 * 2**20
SET_CACHE_BYTES = 16 * 2**20


def connect(port: int | str) -> redis.Redis:
    return redis.Redis("127.0.0.1", int(port))


@contextmanager
def peer_cache(directory: Path, size_bytes: int) -> Iterator[Target]:
    flags = ("--maxmemory", str(size_bytes), "--maxmemory-policy", "allkeys-lru")
    with running(start_redis(directory, find_redis(), *flags)) as target:
        yield target


@contextmanager
def own_cache(directory: Path) -> Iterator[Target]:
    port, quota = free_port(), f"--memory-quotas=bench:*={SET_CACHE_BYTES}:evict"
    flags = (quota, "--disable-auth", f"--listen=resp=127.0.0.1:{port}")
    with running(start_server(directory, *flags)) as target:
        yield Target("resp", target.host, str(port), "", "", target.pid)


def print_hit_rate(name: str, keys: list[str], clients: list[redis.Redis]) -> int:
    """Read at the clients in turn, and store each miss; return the mean number of cached keys."""
    clients[0].flushdb()
    misses, key_counts, began = 0, [], time.monotonic()
    for first, client in zip(range(0, READS, READS_PER_REQUEST), cycle(clients)):
        time.sleep(max(0, began + first / READS_PER_SECOND - time.monotonic()))
        asked = keys[first : first + READS_PER_REQUEST]
        missed = [key for key, value in zip(asked, client.mget(asked), strict=True) if not value]
        if missed:
            client.mset(dict.fromkeys(missed, VALUE))
        # The first half warms the cache.
        if first >= READS / 2:
            misses += len(missed)
            key_counts.append(client.dbsize())
    key_count = round(statistics.mean(key_counts))
    print(f"| {name} | {100 - 200 * misses / READS:.1f} | {key_count} |", flush=True)
    return key_count


def compare_hit_rates(directory: Path) -> None:
    """Give the cluster capacity for as many keys as the peer has held."""
    weights = list(accumulate(rank**-ZIPF_EXPONENT for rank in range(1, ZIPF_KEYS + 1)))
    ranks = random.Random(1).choices(range(ZIPF_KEYS), cum_weights=weights, k=READS)
    keys = [f"bench:{rank:06}" for rank in ranks]
    print("| reads at | hits, % | cached keys |\n| --- | ---: | ---: |")
    with peer_cache(directory / "peer", ZIPF_CACHE_BYTES) as peer:
        key_count = print_hit_rate(find_redis(), keys, [connect(peer.port)])
    quota = f"--memory-quotas=bench:*={key_count * (len(keys[0]) + len(VALUE) + 128)}:evict"
    with ClusterProcesses(directory, "--disable-auth", quota, "--listen=resp=127.0.0.1:0") as three:
        leader_name = three.wait_for_leader()
        clients = {name: connect(node.address_of("resp")[1]) for name, node in three.nodes.items()}
        leader = clients.pop(leader_name)
        print_hit_rate("the leader", keys, [leader])
        print_hit_rate("all three nodes", keys, [leader, *clients.values()])
        print_hit_rate("the followers", keys, [*clients.values()])


def set_new_keys(binary: Path, target: Target, seconds: float) -> Figures:
    # The load generator has a fixed seed. With another number of keys, it draws other keys.
    keys = random.randrange(10**8 // 2, 10**8)
    return put_load(
        binary, target, (50, 16), "set", keys=keys, seconds=seconds, value_bytes=len(VALUE)
    )


def evicted_count(target: Target) -> int:
    with connect(target.port) as client:
        return int(client.info("stats")["evicted_keys"])


def compare_cpu_times(directory: Path, binary: Path, options: Namespace) -> None:
    with own_cache(directory) as own, peer_cache(directory / "peer", SET_CACHE_BYTES) as peer:
        rounds: dict[Target, list[tuple[float, ...]]] = {own: [], peer: []}
        for target in rounds:
            set_new_keys(binary, target, options.seconds)
        for _ in range(options.rounds):
            for target, rows in rounds.items():
                before = evicted_count(target)
                run = set_new_keys(binary, target, options.seconds)
                assert not run.errors, run
                share = (evicted_count(target) - before) / run.requests
                rows.append((run.cpu_us, run.rate, run.p99_us / 1000, share))
    print("| SET, 50x16 | CPU µs | /s | p99 ms | evictions per SET |")
    print("| --- | ---: | ---: | ---: | ---: |")
    medians = [[*map(statistics.median, zip(*rows, strict=True))] for rows in rounds.values()]
    for name, row in zip(("vaylix", find_redis()), medians, strict=True):
        print("| {} | {:.1f} | {:.0f} | {:.1f} | {:.2f} |".format(name, *row))
    print(f"ratio by CPU time: {medians[1][0] / medians[0][0]:.2f}", flush=True)


def count_errors(directory: Path, binary: Path, seconds: float) -> None:
    with own_cache(directory) as own:
        run = set_new_keys(binary, own, seconds)
        counts = f"{run.requests} SETs, {evicted_count(own)} evictions, {run.errors} errors"
        print(f"50x16 for {seconds} s: {counts}", run.first_error)


def main() -> None:
    options = read_options(
        __doc__,
        seconds=2,
        hits="measure the hit rates",
        cpu="measure the CPU time of a SET",
        errors="count the errors in --duration seconds",
        duration=60,
    )
    runs_all = not (options.hits or options.cpu or options.errors)
    with workplace() as (directory, binary):
        if options.hits or runs_all:
            compare_hit_rates(directory / "hits")
        if options.cpu or runs_all:
            compare_cpu_times(directory / "cpu", binary, options)
        if options.errors or runs_all:
            count_errors(directory / "errors", binary, options.duration)


if __name__ == "__main__":
    main()
