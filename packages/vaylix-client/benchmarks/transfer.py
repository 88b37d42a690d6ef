"""Time and peak memory of `vaylix-client import` and `export`.

    python packages/vaylix-client/benchmarks/transfer.py [--keys 1000000]

Values have 100 bytes, and every tenth key expires. The import from Redis needs `valkey-server`.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import redis

from vaylix_server.testing import ServerProcess, free_ports

CLIENT = str(Path(sys.executable).with_name("vaylix-client"))
LATER_MS = 4_000_000_000_000
# A small parent: a process inherits the peak memory of the one that starts it.
METER = """
import resource, subprocess, sys, time
started = time.monotonic()
subprocess.run(sys.argv[2:], check=True)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(f"{sys.argv[1]}: {time.monotonic() - started:.1f} s; the client used "
      f"{used.ru_utime + used.ru_stime:.1f} s of CPU and {used.ru_maxrss // 1024} MiB")"""


def cpu_seconds(server: ServerProcess) -> float:
    fields = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(title: str, server: ServerProcess, *words: str | Path) -> None:
    command = [CLIENT, "--url", f"vaylix://127.0.0.1:{server.address[1]}", *words]
    before = cpu_seconds(server)
    subprocess.run([sys.executable, "-c", METER, title, *command], check=True)
    print(f"  the server used {cpu_seconds(server) - before:.1f} s of CPU", flush=True)


def fill(port: int, keys: int) -> None:
    with redis.Redis("127.0.0.1", port) as source:
        for start in range(0, keys, 10_000):
            numbers = range(start, min(keys, start + 10_000))
            pipeline = source.pipeline(transaction=False)
            pipeline.mset({f"user:{number:09}": f"{number:0100}" for number in numbers})
            for number in numbers[::10]:
                pipeline.pexpireat(f"user:{number:09}", LATER_MS)
            pipeline.execute()


def through_files(directory: Path, keys: int) -> None:
    with (directory / "in.jsonl").open("w") as file:
        for number in range(keys):
            expiry = {} if number % 10 else {"expires_at_ms": LATER_MS}
            line = {"key": f"user:{number:09}", "value": f"{number:0100}", **expiry}
            print(json.dumps(line), file=file)
    with ServerProcess(directory / "data") as server:
        measure("import of JSON lines", server, "import", directory / "in.jsonl")
        measure("export", server, "export", directory / "out.jsonl")


def from_redis(directory: Path, keys: int) -> None:
    port = str(free_ports(1)[0])
    command = ["valkey-server", "--bind", "127.0.0.1", "--port", port, "--save", ""]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE) as valkey:
        try:
            assert any(b"Ready to accept" in line for line in valkey.stdout or ())
            fill(int(port), keys)
            with ServerProcess(directory / "copy") as server:
                measure("import from Valkey", server, "import", f"redis://127.0.0.1:{port}")
        finally:
            valkey.kill()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory() as name:
        through_files(Path(name), keys)
        if shutil.which("valkey-server"):
            from_redis(Path(name), keys)
