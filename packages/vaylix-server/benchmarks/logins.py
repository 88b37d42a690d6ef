"""New connections a second: each connects, says hello, logs in and closes."""

from __future__ import annotations

import statistics
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from _load import cpu_seconds_of, put_load, read_options, running, start_server, workplace


def main() -> None:
    options = read_options(__doc__, seconds=0.5)
    print("| clients | logins/s | p99 ms | server CPU µs |\n| ---: | ---: | ---: | ---: |")
    with workplace() as (directory, binary), running(start_server(directory)) as target:
        log_in = partial(put_load, binary, target, (1, 1), "login", keys=1, seconds=options.seconds)
        for clients in (1, 8):
            rounds = []
            for _ in range(options.rounds):
                before = cpu_seconds_of(target.pid)
                with ThreadPoolExecutor(clients) as pool:
                    runs = [run.result() for run in [pool.submit(log_in) for _ in range(clients)]]
                cpu_us = (
                    1e6 * (cpu_seconds_of(target.pid) - before) / sum(run.requests for run in runs)
                )
                p99_ms = max(run.p99_us for run in runs) / 1000
                rounds.append((sum(run.rate for run in runs), p99_ms, cpu_us))
            rate, p99_ms, cpu_us = map(statistics.median, zip(*rounds, strict=True))
            print(f"| {clients} | {rate:.0f} | {p99_ms:.1f} | {cpu_us:.0f} |", flush=True)


if __name__ == "__main__":
    main()
