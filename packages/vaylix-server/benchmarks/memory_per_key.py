"""Resident memory for each of a million keys, of which 78 bytes are key and value."""

from __future__ import annotations

import argparse
import time
from functools import partial
from pathlib import Path

from _load import (
    find_redis,
    put_load,
    resident_bytes,
    running,
    start_redis,
    start_server,
    workplace,
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--redis", metavar="PATH", help="instead of valkey-server, redis-server")
    options = parser.parse_args()
    rival = options.redis or find_redis()
    print("| bytes per key | without an expiry | with one |\n| --- | ---: | ---: |")
    for name in ("vaylix", rival):
        cells = []
        for fill in ("fill", "fillex"):
            with (
                workplace() as (directory, binary),
                running(start_redis(directory, rival))
                if name == rival
                else running(start_server(directory)) as target,
            ):
                load = partial(put_load, binary, target, workload=fill, seconds=0)
                # What the first requests allocate does not belong to the keys.
                load((8, 16), keys=1000)
                before = resident_bytes(target.pid)
                assert not load((8, 256), keys=options.keys).errors
                time.sleep(1)
                cells.append(f"{(resident_bytes(target.pid) - before) / options.keys:.0f}")
        print(f"| {Path(name).name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
