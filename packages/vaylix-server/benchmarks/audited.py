"""What recording each of 10 000 commands a second in the audit log costs their clients.

The same requests go, at that rate, in turn to a server that records them and to two that do not.
The difference between those two is the noise of the machine.
"""

from __future__ import annotations

import random
import statistics
import tempfile
from pathlib import Path

from _load import KEYS, Figures, build_load_generator, put_load, read_options, start_server

RATE = 10_000
SHAPE = (20, 1)


def main() -> None:
    # Long enough to hold whole syncs of the audit log.
    options = read_options(__doc__, seconds=3)
    print("| op | commands | /s | p50 us | p99 us |\n| --- | --- | --- | --- | --- |")
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        binary = build_load_generator(Path(name))
        servers = {
            "not recorded": start_server(Path(name, "plain")),
            "control": start_server(Path(name, "control")),
            "recorded": start_server(Path(name, "audited"), "--audit-commands"),
        }
        try:
            for _, target in servers.values():
                put_load(binary, target, (8, 16), "fill", keys=KEYS, seconds=0)
            for workload in ("get", "set", "mixed"):
                runs: dict[str, list[Figures]] = {title: [] for title in servers}
                for _ in range(options.rounds):
                    # In any order: the last sync of one round meets the next.
                    for title in random.sample(list(servers), len(servers)):
                        run = put_load(
                            binary,
                            servers[title][1],
                            SHAPE,
                            workload,
                            keys=KEYS,
                            seconds=options.seconds,
                            rate=RATE,
                        )
                        assert not run.errors, run
                        runs[title].append(run)
                for title, found in runs.items():
                    rate, p50, p99, *_ = map(statistics.median, zip(*found, strict=True))
                    print(f"| {workload.upper()} | {title} | {rate:.0f} | {p50:.0f} | {p99:.0f} |")
        finally:
            for server, _ in servers.values():
                server.terminate()
                server.wait()


if __name__ == "__main__":
    main()
