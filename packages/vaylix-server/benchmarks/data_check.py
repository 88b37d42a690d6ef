"""What the comparison of data costs the SETs of 64 clients at the leader of three nodes.

A run at the default interval would take hours. So windows with one round alternate with windows
without, and the writes that a round costs are spread over the default interval.
"""

from __future__ import annotations

import argparse
import statistics
import time

from _load import Figures, Group, put_load, workplace

from vaylix_server.settings import Settings
from vaylix_server.testing import ClusterProcesses

SHAPE = (64, 1)
# A window begins so long before its round.
MARGIN_SECONDS = 0.5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=15, help="of a window; a round must fit")
    options = parser.parse_args()
    keys, seconds, period = options.keys, options.seconds, 2 * options.seconds + 2
    # A snapshot would cancel a round.
    flags = ("--disable-auth", f"--data-check-interval-seconds={period}", "--snapshot-wal-bytes=0")
    runs: dict[str, list[Figures]] = {"with a round": [], "without": []}
    with workplace() as (directory, binary), ClusterProcesses(directory, *flags) as cluster:
        name = cluster.wait_for_leader()
        target = Group("vtp2", [(cluster.nodes[name].address[1], 0)]).target()
        assert not put_load(binary, target, (50, 64), "fill", keys=keys, seconds=0).errors
        for _ in range(options.rounds):
            time.sleep(-(time.time() + MARGIN_SECONDS) % period)
            index = int(cluster.health(name)["last_applied_index"])
            for figures in runs.values():
                figures.append(put_load(binary, target, SHAPE, "set", keys=keys, seconds=seconds))
                assert not figures[-1].errors, figures[-1]
                agreed = [
                    cluster.health(each).get("data_agreed_index", 0) for each in cluster.nodes
                ]
                assert min(map(int, agreed)) > index, "the round has not ended; raise --seconds"
        for node in cluster.nodes.values():
            node.kill()
    print(f"| {seconds} s at {keys} keys | SETs/s | p99 ms |\n| --- | ---: | ---: |")
    for window, figures in runs.items():
        rate = statistics.median(run.rate for run in figures)
        p99_ms = statistics.median(run.p99_us for run in figures) / 1000
        print(f"| {window} | {rate:.0f} | {p99_ms:.1f} |")
    ratio = statistics.median(
        one.rate / other.rate for one, other in zip(*runs.values(), strict=True)
    )
    lost_seconds, default = (1 - ratio) * seconds, Settings().data_check_interval_seconds
    print(
        f"\nA round costs the writes of {lost_seconds:.1f} s: with one in {default} s, the rate "
        f"is {1 - lost_seconds / default:.3f} of that without."
    )


if __name__ == "__main__":
    main()
