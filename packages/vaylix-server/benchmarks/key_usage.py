"""How long `vaylix-client usage` takes, and what it costs other requests beside a snapshot."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _load import Target, build_load_generator, put_load, start_server
from snapshot_stall import measure, row

from vaylix_protocol import Save


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        binary = build_load_generator(Path(name))
        server, target = start_server(Path(name))
        try:
            put_load(binary, target, (50, 64), "fill", keys=keys, seconds=0)
            print("first sample: {:.1f} s, {} keys".format(*usage(target, "--seconds", "0")))
            print("whole tree: {:.1f} s, {} keys".format(*usage(target)))
            print("| meanwhile | op | /s | p99 ms | longest ms | it took s |")
            print("| --- | --- | --- | --- | --- | --- |")
            for what, command in (("nothing", None), ("SAVE", Save())):
                print(row(what, "get", *measure(binary, target, keys, "get", command)))
            with ThreadPoolExecutor() as threads:
                load, durations = threads.submit(measure, binary, target, keys, "get", None), []
                while not load.done():
                    durations.append(usage(target)[0])
            print(row("usage", "get", load.result()[0], durations))
        finally:
            server.kill()
            server.wait()


def usage(target: Target, *options: str) -> tuple[float, int]:
    """Return the seconds of the command, with the start of its process, and the keys it saw."""
    program = str(Path(sys.executable).with_name("vaylix-client"))
    flags = ["--url", f"{target.host}:{target.port}", "--output", "json"]
    started = time.monotonic()
    output = subprocess.check_output([program, *flags, "usage", *options])
    return time.monotonic() - started, json.loads(output)["groups"][0]["keys"]


if __name__ == "__main__":
    main()
