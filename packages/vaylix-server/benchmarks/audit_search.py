"""How long `vaylix-client report audit` takes, and what a long search costs other requests."""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _load import build_load_generator, put_load, start_server
from snapshot_stall import SHAPE, row

from vaylix_audit import NIL_REQUEST, AuditEvent, AuditLog, EventTemplate, HmacSigner
from vaylix_server import Settings
from vaylix_server.audit.key import KEY_NAME, signing_key
from vaylix_server.testing import ClusterProcesses, free_ports

KEY = "config/mode"
KEYS = 1000
# Each log has a change of the key before each of so many equal parts of its logins.
CHANGES = 10
BATCH = 2000
LOGIN = AuditEvent(
    event_type="auth",
    timestamp_ms=0,
    opcode="AUTH",
    peer="10.0.0.7:50123",
    username="app",
    details={"result": "ok", "username": "app"},
)
CHANGE = AuditEvent(
    event_type="key_change",
    timestamp_ms=0,
    opcode="SET",
    peer="10.0.0.8:50124",
    username="ann",
    details={"key": KEY, "port": "vtp2", "result": "applied"},
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--logins", type=int, default=100_000, help="on each of three nodes")
    parser.add_argument("--large-logins", type=int, default=2_250_000, help="1 GiB; 0 skips it")
    parser.add_argument("--seconds", type=int, default=6, help="of each load")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        measure_cluster(Path(name), options.logins)
        if options.large_logins:
            measure_large_log(Path(name), options.large_logins, options.seconds)


def measure_cluster(directory: Path, logins: int) -> None:
    ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
    with ClusterProcesses(directory, ports=ports) as cluster:
        cluster.wait_for_leader()
    for name in ports:
        write_log(directory / name, logins)
    with ClusterProcesses(directory, ports=ports) as cluster:
        leader = cluster.wait_for_leader()
        url = f"vaylix://vaylix:{cluster.password}@127.0.0.1:{ports[leader]}"
        for words in ([KEY], ["--of-user", "ann"], ["SET", "--no-logins"]):
            seconds = sorted(search(url, 3 * CHANGES, *words) for _ in range(3))[1]
            print(f"three nodes with {logins} logins each, {' '.join(words)}: {seconds:.2f} s")


def measure_large_log(directory: Path, logins: int, seconds: int) -> None:
    server, _ = start_server(directory)
    server.terminate()
    server.wait()
    write_log(directory / "data", logins)
    size_bytes = sum(file.stat().st_size for file in directory.glob("data/audit*.log"))
    binary = build_load_generator(directory)
    server, target = start_server(directory)
    url = f"{target.host}:{target.port}"
    try:
        put_load(binary, target, SHAPE, "fill", keys=KEYS, seconds=0)
        idle = put_load(binary, target, SHAPE, "get", keys=KEYS, seconds=seconds)
        before = peak_mib(server.pid)
        print(f"{size_bytes / 2**30:.2f} GiB in the page cache: {search(url, CHANGES, KEY):.1f} s")
        print(f"peak memory of the server: {before} MiB before, {peak_mib(server.pid)} MiB after")
        with ThreadPoolExecutor() as threads:
            load = threads.submit(
                put_load, binary, target, SHAPE, "get", keys=KEYS, seconds=seconds
            )
            durations = []
            while not load.done():
                durations.append(search(url, CHANGES, KEY))
        print("| meanwhile | op | /s | p99 ms | longest ms | it took s |")
        print("| --- | --- | --- | --- | --- | --- |")
        print(row("nothing", "get", idle, []))
        print(row("report audit", "get", load.result(), durations))
    finally:
        server.kill()
        server.wait()


def write_log(data: Path, logins: int) -> None:
    """Extend the audit log of a stopped server, and rotate it as the server would."""
    now_ms = time.time_ns() // 1_000_000
    login, change = (
        (EventTemplate(each), now_ms, NIL_REQUEST.bytes, 0) for each in (LOGIN, CHANGE)
    )
    with AuditLog.open(data / "audit.log", signer=HmacSigner(signing_key(data / KEY_NAME))) as log:
        for _ in range(CHANGES):
            log.append_occurrences([change])
            for left in range(logins // CHANGES, 0, -BATCH):
                log.append_occurrences([login] * min(left, BATCH))
                if log.head.size_bytes >= Settings().audit_rotate_bytes:
                    log.rotate()


def search(url: str, count: int, *words: str) -> float:
    """Return the seconds of the command, with the start of its process. It must find `count`."""
    program = str(Path(sys.executable).with_name("vaylix-client"))
    command = [program, "--url", url, "--output", "json", "report", "audit", *words]
    started = time.monotonic()
    report = json.loads(subprocess.check_output(command))
    seconds = time.monotonic() - started
    assert sum(each["event_type"] == "key_change" for each in report["audit"]) == count, report
    return seconds


def peak_mib(pid: int) -> int:
    found = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return int(found[1]) // 1024


if __name__ == "__main__":
    main()
