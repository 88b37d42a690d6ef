"""Time and memory of `backup restore` and `backup verify`, with a week's files in a slow store."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from vaylix_server.backups.continuous.files import BackupFiles, Genesis, PieceHead
from vaylix_server.backups.continuous.names import BackupKey, FileName
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.state.keyspace_payload import encode_items, join_payload
from vaylix_server.state.machine import StateMachine
from vaylix_server.state.sections import StateSnapshot
from vaylix_storage import Batch, BatchKind, Keyspace, RealVfs
from vaylix_storage.commands import Set
from vaylix_storage.offline.internal import SnapshotWriter

DAY_MS = 86_400_000
KEY = BackupKey(bytes(32))
CHAINS = [f"{number:06}-{number:016}" for number in (1, 2, 3)]
# `vaylix` of any release, with a delay for each file and for each 1000 names, as S3 pages them.
SLOW_VAYLIX = """
import runpy, sys, time
from vaylix_server.builtin.backup_directory import DirectoryStore as Store

delay, get, list_files = float(sys.argv.pop(1)), Store.get, Store.list

class Plain(Store):
    list = list_files

def slow_list(store, prefix):
    for number, file in enumerate(Plain(store._root).list(prefix)):
        if number % 1000 == 0:
            time.sleep(delay)
        yield file

Store.get, Store.list = lambda store, name: time.sleep(delay) or get(store, name), slow_list
runpy.run_module("vaylix_server", run_name="__main__")
"""


def write_base(root: Path, file: FileName, machine: StateMachine) -> None:
    path, section = root / KEY.path(file), None
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(StateSnapshot(machine, created_at_ms=file.time_ms)) as state:
        writer = SnapshotWriter.create(
            path, state.meta, vfs=RealVfs(), keyring=KEY.keyring, timeline=KEY.mac(file)
        )
        while (chunk := state.next_chunk()) is not None:
            if chunk[0] != section:
                writer.begin_section(section := chunk[0])
            writer.add(*chunk[1:])
        writer.finish()


def write_backup(root: Path, period_ms: int, pieces: int) -> None:
    """Write the chains of three nodes that end now: a write in each piece, and a base a day."""
    files, machine = BackupFiles(DirectoryStore(root), KEY), StateMachine(Keyspace())
    database = KEY.database("week", is_cluster=True)
    first_ms = time.time_ns() // 1_000_000 - pieces * period_ms
    payload = join_payload(0, [("", 1)], 1, [encode_items([Set(b"lock", b"holder")])])
    for index in range(1, pieces + 1):
        at_ms = first_ms + index * period_ms
        batch = Batch.create(
            first_index=index,
            count=1,
            term=1,
            kind=BatchKind.KEYSPACE,
            timestamp_ms=at_ms,
            payload=payload,
        )
        machine.replay(batch)
        for chain in CHAINS:
            file = FileName(database, chain, index, index, at_ms, at_ms - first_ms, is_base=False)
            if (index - 1) % (DAY_MS // period_ms) == 0:
                write_base(root, file._replace(is_base=True), machine)
            head = PieceHead(Genesis(chain, 0, {}), time.time_ns() // 1_000_000, None)
            (root / KEY.path(file)).write_bytes(b"".join(files.seal_piece(file, head, [[batch]])))


def measure(python: str, command: str, home: Path, delay_ms: float) -> tuple[float, str]:
    """Run a command; return its seconds, and its figures as text."""
    flags = [f"--backup-url={home / 'store'}", f"--backup-key-file={home / 'key'}"]
    if command == "restore":
        flags.append(f"--target-dir={tempfile.mkdtemp(dir=home)}")
    line = [python, "-c", SLOW_VAYLIX, str(delay_ms / 1000), "backup", command, *flags]
    started = time.monotonic()
    with (home / "log").open("w") as log, subprocess.Popen(line, stdout=log, stderr=log) as child:
        _, status, usage = os.wait4(child.pid, 0)
    seconds, cpu = time.monotonic() - started, usage.ru_utime + usage.ru_stime
    assert status == 0, (home / "log").read_text()
    return seconds, f"{seconds:.1f} s, {cpu:.1f} s of CPU, {usage.ru_maxrss >> 10} MiB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    # Retention keeps up to a day more than the window.
    parser.add_argument("--days", type=float, default=7.5)
    parser.add_argument("--interval", type=int, default=30)
    parser.add_argument("--delay-ms", type=float, default=15)
    parser.add_argument("--only", choices=("restore", "verify"), action="append")
    parser.add_argument("--beside", metavar="PYTHON", help="the interpreter of another release")
    options = parser.parse_args()
    period_ms = 800 * options.interval
    pieces = round(options.days * DAY_MS / period_ms)
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        (home / "key").write_text(bytes(32).hex())
        write_backup(home / "store", period_ms, pieces)
        print(f"| {len(CHAINS) * pieces} pieces | measured |\n| --- | --- |")
        for command in options.only or ("restore", "verify"):
            ours, figures = measure(sys.executable, command, home, options.delay_ms)
            print(f"| {command} | {figures} |", flush=True)
            if options.beside:
                theirs, figures = measure(options.beside, command, home, options.delay_ms)
                print(f"| the other release | {figures}: {theirs / ours:.1f} times as long |")


if __name__ == "__main__":
    main()
