"""Workloads of 64 clients at the leader of three nodes, relative to plain SET."""

from __future__ import annotations

import statistics

from _load import group_of, put_load, read_options, workplace

from vaylix_server.testing import ClusterProcesses

SHAPE = (64, 1)
KEYS = 1000
WORKLOADS = {"SET": "set", "SET EX": "setex", "INCR": "incr", "everyday mix": "everyday"}


def main() -> None:
    options = read_options(__doc__)
    rounds: dict[str, list[tuple[float, ...]]] = {name: [] for name in WORKLOADS}
    with (
        workplace() as (directory, binary),
        ClusterProcesses(directory, "--disable-auth") as cluster,
    ):
        group = group_of(cluster)
        for _ in range(options.rounds):
            for name, workload in WORKLOADS.items():
                before = group.cpu_seconds()
                run = put_load(
                    binary, group.target(), SHAPE, workload, keys=KEYS, seconds=options.seconds
                )
                assert not run.errors, run
                used = zip(before, group.cpu_seconds(), strict=True)
                cpu_us = [1e6 * (end - begin) / run.requests for begin, end in used]
                rounds[name].append((run.rate, run.p99_us / 1000, *cpu_us))
    print("| workload | /s | relative to SET | p99 ms | leader CPU µs | followers CPU µs |")
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    plain = statistics.median(rate for rate, *_ in rounds["SET"])
    for name, runs in rounds.items():
        rate, p99, at_leader, at_followers = map(statistics.median, zip(*runs, strict=True))
        print(
            f"| {name} | {rate:.0f} | {rate / plain:.2f} | {p99:.2f} "
            f"| {at_leader:.0f} | {at_followers:.0f} |"
        )


if __name__ == "__main__":
    main()
