"""Time and peak memory of a server that restores and dumps all keys of PostgreSQL.

Each command gets a new server, since a process keeps memory that it has freed. The figure is the
peak of its resident memory, less that of the idle server. The first restore fills an empty table,
and the second replaces all keys. Needs Linux.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from _databases import new_database, postgres, url_of

from vaylix_client import blocking
from vaylix_server.testing import ServerProcess
from vaylix_storage.logical_backup import BackupEntry, BackupHeader, DocumentWriter

SHELL = Path(sys.executable).with_name("vaylix-client")
COMMANDS = (
    "restore < given.json",
    "backup to all.json",
    "backup > fetched.json",
    "restore from all.json",
)
VALUE = b"v" * 64
KEYS_PER_CHUNK = 10_000


def write_dump(path: Path, keys: int) -> None:
    header = BackupHeader(created_at_ms=time.time_ns() // 1_000_000, source_sequence=0)
    writer = DocumentWriter(header)
    with path.open("wb") as file:
        file.write(writer.begin())
        for first in range(0, keys, KEYS_PER_CHUNK):
            numbers = range(first, min(keys, first + KEYS_PER_CHUNK))
            entries = [BackupEntry(b"key:%08d" % number, VALUE, None, 1) for number in numbers]
            file.write(writer.feed(entries))
        file.write(writer.end())


def peak_kib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


def measure(command: str, server: ServerProcess, directory: Path, keys: int) -> str:
    url = "vaylix://vaylix:vaylix@{}:{}".format(*server.address)
    with blocking.connect(url) as client:
        # An idle server has a connection to the database.
        client.get("absent")
        # Resets the peak to the present size.
        Path(f"/proc/{server.pid}/clear_refs").write_text("5")
        idle, started = peak_kib(server.pid), time.monotonic()
        line = ["/bin/sh", "-c", f'exec "$0" --url {url} {command}', str(SHELL)]
        subprocess.run(line, cwd=directory, stdout=subprocess.DEVNULL, check=True)
        seconds, peak = time.monotonic() - started, peak_kib(server.pid)
        assert client.count() == keys
    return f"{seconds:.1f} | {idle >> 10} | {(peak - idle) >> 10}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=200_000, help="the manual uses 1000000")
    parser.add_argument("--values", choices=("clear", "encrypted"), help="by default both")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, postgres() as port:
        directory = Path(name)
        write_dump(directory / "given.json", options.keys)
        print(f"the dump has {(directory / 'given.json').stat().st_size >> 20} MiB")
        print("| values | command | s | idle, MiB | peak beyond idle, MiB |")
        print("| --- | --- | ---: | ---: | ---: |")
        for form in [options.values] if options.values else ["clear", "encrypted"]:
            key_file = directory / "engine.key" if form == "encrypted" else None
            flags = (*new_database(port, form, key_file), f"--data-engine-url={url_of(port, form)}")
            for command in COMMANDS:
                with ServerProcess(directory / form, *flags) as server:
                    figures = measure(command, server, directory, options.keys)
                print(f"| {form} | `{command}` | {figures} |", flush=True)


if __name__ == "__main__":
    main()
