"""What the continuous backup loses, what it costs in rate and memory, and how fast it restores."""

from __future__ import annotations

import argparse
import os
import re
import secrets
import shutil
import statistics
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from _load import KEYS, Target, put_load, workplace

from vaylix_protocol import (
    BackupTo,
    Clear,
    CountReply,
    DbSize,
    Del,
    Incr,
    Integer,
    Ok,
    RestoreFrom,
    Scan,
    ScanPage,
)
from vaylix_server.settings import Settings
from vaylix_server.testing import ClusterProcesses, ServerProcess, SocketClient

if TYPE_CHECKING:
    from collections.abc import Iterator

CLIENTS = (64, 1)
TIMEOUT_SECONDS = 600


class Setup:
    """A data directory, a store and a key, in a new directory."""

    def __init__(self, home: Path, binary: Path) -> None:
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir()
        (home / "key").touch(0o600)
        (home / "key").write_text(secrets.token_hex(32))
        self.home, self.binary = home, binary
        self.data, self.store, self.restored = home / "data", home / "store", home / "restored"
        self.store.mkdir()
        self.flags = (f"--backup-url={self.store}", f"--backup-key-file={home / 'key'}")

    def load(self, server: ServerProcess, keys: int, seconds: float = 0) -> float:
        """Send SETs for some seconds, or else one for each key; return their rate."""
        target = Target("vtp2", "127.0.0.1", str(server.address[1]), "vaylix", "vaylix")
        shape, workload = (CLIENTS, "set") if seconds else ((50, 64), "fill")
        figures = put_load(self.binary, target, shape, workload, keys=keys, seconds=seconds)
        assert figures.errors == 0, figures.first_error
        return figures.rate

    def files(self, suffix: str) -> set[Path]:
        return set(self.store.rglob(f"*{suffix}"))

    def wait_for_base(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self.files(".base"):
            assert time.monotonic() < deadline, "no snapshot was uploaded"
            time.sleep(0.05)

    def restore(self) -> float:
        """Restore the newest state, and return the seconds that the command took."""
        shutil.rmtree(self.restored, ignore_errors=True)
        command = [sys.executable, "-m", "vaylix_server", "backup", "restore", *self.flags]
        started = time.monotonic()
        done = subprocess.run(
            [*command, f"--target-dir={self.restored}"], capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return time.monotonic() - started


def loss(home: Path, binary: Path, options: argparse.Namespace) -> Iterator[str]:
    for interval in sorted({options.interval, 1}, reverse=True):
        setup, acknowledged = Setup(home, binary), []
        flags = (*setup.flags, f"--backup-interval-seconds={interval}")
        with ServerProcess(setup.data, *flags) as server, server.admin() as client:
            setup.wait_for_base()
            kept: set[Path] = set()
            # The second piece with these writes spans a whole interval.
            for _ in range(2):
                kept, deadline = setup.files(".log"), time.monotonic() + TIMEOUT_SECONDS
                while True:
                    assert isinstance(client.ask(Incr(b"n")), Integer)
                    acknowledged.append(time.monotonic())
                    time.sleep(0.01)
                    assert time.monotonic() < deadline, "nothing was uploaded"
                    if setup.files(".log") - kept:
                        break
            server.kill()
        for path in setup.files(".log") - kept:
            path.unlink()
        setup.restore()
        with ServerProcess(setup.restored) as server, server.admin() as client:
            following = client.ask(Incr(b"n"))
            assert isinstance(following, Integer)
        lost = acknowledged[-1] - acknowledged[max(0, following.value - 2)]
        yield f"writes lost at the worst moment, with an interval of {interval} s | {lost:.1f} s"


def idle(home: Path, binary: Path, options: argparse.Namespace) -> Iterator[str]:
    setup = Setup(home, binary)
    with ClusterProcesses(home, *setup.flags, "--backup-interval-seconds=1") as cluster:
        cluster.wait_for_leader()
        time.sleep(5)
        before, deadline = setup.files(".log"), time.monotonic() + options.idle_seconds
        seen = set(before)
        while time.monotonic() < deadline:
            time.sleep(0.1)
            seen |= setup.files(".log")
        kept, uploads = len(setup.files(".log")) - len(before), len(seen - before)
    size = statistics.median(path.stat().st_size for path in setup.files(".log"))
    yield f"files that an idle cluster keeps | {kept} of {uploads} uploads, of {size:.0f} bytes"


def rate(home: Path, binary: Path, options: argparse.Namespace) -> Iterator[str]:
    rates: dict[bool, list[float]] = {True: [], False: []}
    for _ in range(options.rounds):
        # One server at a time, so that no upload is charged to the other.
        for has_backup, measured in rates.items():
            setup = Setup(home, binary)
            with ServerProcess(setup.data, *(setup.flags if has_backup else ())) as server:
                if has_backup:
                    setup.wait_for_base()
                measured.append(setup.load(server, KEYS, options.seconds))
                server.kill()
    ours, plain = (statistics.median(measured) for measured in rates.values())
    yield f"SETs a second from 64 clients | {ours:.0f}, without {plain:.0f}: {ours / plain:.2f}"


def memory(home: Path, binary: Path, options: argparse.Namespace) -> Iterator[str]:
    setup, keys, peaks, seconds = Setup(home, binary), options.memory_keys, [], 0
    with ServerProcess(setup.data) as server:
        setup.load(server, keys)
    shutil.copytree(setup.data, home / "plain")
    for data, flags in ((setup.data, setup.flags), (home / "plain", ())):
        with ServerProcess(data, *flags) as server:
            # Resets the peak, which the start has set, to the present size.
            Path(f"/proc/{server.pid}/clear_refs").write_text("5")
            while flags and not setup.files(".base"):
                assert seconds < TIMEOUT_SECONDS, "no snapshot was uploaded"
                setup.load(server, keys, 1)
                seconds += 1
            setup.load(server, keys, options.seconds + (0 if flags else seconds))
            peaks.append(peak_mib(server))
            server.kill()
    ours, plain = peaks
    yield f"peak memory with {keys} keys | {ours} MiB, without {plain}: {ours - plain} more"


def restore(home: Path, binary: Path, options: argparse.Namespace) -> Iterator[str]:
    setup, keys = Setup(home, binary), options.restore_keys
    dumps = f"--backup-dir={home / 'dumps'}"

    def restore_all() -> float:
        seconds = setup.restore()
        with ServerProcess(setup.restored) as server, server.admin() as client:
            assert client.ask(DbSize()) == CountReply(keys)
        return seconds

    with ServerProcess(setup.data, *setup.flags, dumps) as server:
        setup.wait_for_base()
        setup.load(server, keys)
        with patient_client(server) as client:
            assert client.ask(BackupTo("all.json")) == Ok()
    times = {"the log": restore_all()}
    shutil.rmtree(setup.store)
    with ServerProcess(setup.data, *setup.flags):
        setup.wait_for_base()
    times["a snapshot"] = restore_all()
    with ServerProcess(home / "empty", dumps) as server, patient_client(server) as client:
        started = time.monotonic()
        assert client.ask(RestoreFrom("all.json")) == CountReply(keys)
        dump = time.monotonic() - started
    for source, seconds in times.items():
        figures = f"{seconds:.1f} s, `RESTORE FROM` {dump:.1f} s: {seconds / dump:.2f}"
        yield f"restore of {keys} keys from {source} | {figures}"


def undo(home: Path, binary: Path, options: argparse.Namespace) -> Iterator[str]:
    for way in ("DEL", "CLEAR"):
        setup, keys = Setup(home, binary), options.restore_keys
        with ServerProcess(setup.data, *setup.flags) as server, patient_client(server) as client:
            setup.wait_for_base()
            setup.load(server, keys)
            since, server_mib = datetime.now(UTC).isoformat(), peak_mib(server)
            if way == "DEL":
                delete_in_pages(client)
            else:
                assert client.ask(Clear()) == Ok()
        command = [sys.executable, "-m", "vaylix_server", "backup", "export", *setup.flags]
        command += f"--deleted-since={since}", "--no-strict"
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as export:
            assert sum(1 for _ in export.stdout or ()) == keys
            usage = os.wait4(export.pid, 0)[2]
        mib, seconds = usage.ru_maxrss >> 10, usage.ru_utime + usage.ru_stime
        figures = f"{mib} MiB, the server {server_mib}: {mib / server_mib:.2f}"
        yield f"export of {keys} keys after {way} | {figures}; {seconds:.1f} s of CPU time"


def delete_in_pages(client: SocketClient) -> None:
    cursor = 0
    while True:
        page = client.ask(Scan(cursor, "*", 200))
        assert isinstance(page, ScanPage)
        if page.keys:
            client.ask(Del(page.keys))
        if not (cursor := page.cursor):
            return


def peak_mib(server: ServerProcess) -> int:
    status = Path(f"/proc/{server.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10


def patient_client(server: ServerProcess) -> SocketClient:
    client = SocketClient(server.address, timeout_seconds=TIMEOUT_SECONDS)
    client.login()
    return client


def main() -> None:
    figures = {each.__name__: each for each in (loss, idle, rate, memory, restore, undo)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=figures, action="append")
    parser.add_argument("--interval", type=int, default=Settings().backup_interval_seconds)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--idle-seconds", type=float, default=44)
    parser.add_argument("--memory-keys", type=int, default=5_000_000)
    parser.add_argument("--restore-keys", type=int, default=1_000_000)
    options = parser.parse_args()
    print("| figure | measured |\n| --- | --- |")
    with workplace() as (directory, binary):
        for name in options.only or figures:
            for row in figures[name](directory / "run", binary, options):
                print(f"| {row} |", flush=True)


if __name__ == "__main__":
    main()
