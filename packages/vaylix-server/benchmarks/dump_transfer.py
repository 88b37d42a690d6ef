"""Time and peak memory of `backup > FILE` and `restore < FILE`, beside the server's own files."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from _load import build_load_generator, put_load, start_server

SHELL = Path(sys.executable).with_name("vaylix-client")
COMMANDS = (
    "backup to all.json",
    "backup > fetched.json",
    "backup verify from all.json",
    "restore check < fetched.json",
    "restore < fetched.json",
    "restore from all.json",
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        directory = Path(name)
        binary = build_load_generator(directory)
        server, target = start_server(directory, "--snapshot-wal-bytes=0")
        try:
            put_load(binary, target, (50, 64), "fill", keys=keys, seconds=0)
            print("| command | s | server before, MiB | server peak, MiB | client peak, MiB |")
            print("| --- | --- | --- | --- | --- |")
            for command in COMMANDS:
                print(measure(command, server.pid, target.port, directory), flush=True)
            print(f"the dump has {(directory / 'fetched.json').stat().st_size >> 20} MiB")
        finally:
            server.kill()
            server.wait()


def measure(command: str, server_pid: int, port: str, directory: Path) -> str:
    # Resets the peak to the present size.
    Path(f"/proc/{server_pid}/clear_refs").write_text("5")
    before, started = peak_mib(server_pid), time.monotonic()
    line = ["/bin/sh", "-c", f'exec "$0" --port {port} {command}', str(SHELL)]
    with subprocess.Popen(line, cwd=directory, stdout=subprocess.DEVNULL) as client:
        _, status, usage = os.wait4(client.pid, 0)
    assert status == 0, command
    seconds, peak = time.monotonic() - started, peak_mib(server_pid)
    return f"| `{command}` | {seconds:.1f} | {before} | {peak} | {usage.ru_maxrss >> 10} |"


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


if __name__ == "__main__":
    main()
