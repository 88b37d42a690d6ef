"""Writes to the leader of three nodes, beside an etcd of three nodes that is measured in turn.

Both sync each write on a majority before they answer it, and neither asks for a login. All six
nodes share machine and disk, and every client has a connection of its own.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.request import Request, urlopen

from _load import KEYS, Target, build_load_generator, compare, put_load, read_options

from vaylix_server.testing import ClusterProcesses, free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator

SHAPES = ((1, 1), (64, 1), (1000, 1))
TIMEOUT_SECONDS = 60


@contextmanager
def start_etcd(directory: Path) -> Iterator[Target]:
    """Run an etcd of three nodes with its defaults; give its leader."""
    ports = free_ports(6)
    clients = [f"http://127.0.0.1:{port}" for port in ports[:3]]
    peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
    everybody = ",".join(f"e{number}={url}" for number, url in enumerate(peers))
    with ExitStack() as ends:
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            flags = {
                "name": f"e{number}",
                "data-dir": directory / f"e{number}",
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": everybody,
            }
            command = ["etcd", *(f"--{flag}={value}" for flag, value in flags.items())]
            output = ends.enter_context((directory / f"e{number}.log").open("wb"))
            process = subprocess.Popen(command, stdout=output, stderr=output)
            ends.callback(process.wait)
            ends.callback(process.terminate)
        yield Target("etcd", "127.0.0.1", str(find_leader(ports[:3])), "", "")


def find_leader(ports: list[int]) -> int:
    """Return the port of the leader; raises TimeoutError."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < end:
        for port in ports:
            question = Request(f"http://127.0.0.1:{port}/v3/maintenance/status", data=b"{}")
            try:
                with urlopen(question, timeout=2) as answer:
                    status = json.load(answer)
            except OSError:
                continue
            if status.get("leader") == status["header"]["member_id"]:
                return port
        time.sleep(0.1)
    raise TimeoutError(f"etcd has no leader within {TIMEOUT_SECONDS} s")


def main() -> None:
    options = read_options(__doc__)
    if shutil.which("etcd") is None:
        print("skipped, since etcd is not installed: apt-get install -y etcd-server")
        return
    # Not below /tmp, which may be memory: both must meet a real disk.
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        directory = Path(name)
        binary = build_load_generator(directory)
        with (
            start_etcd(directory) as rival,
            ClusterProcesses(directory, "--max-connections=1100", "--disable-auth") as cluster,
        ):
            port = cluster.nodes[cluster.wait_for_leader()].address[1]
            vaylix = Target("vtp2", "127.0.0.1", str(port), "", "")
            for target in (vaylix, rival):
                put_load(binary, target, (8, 1), "fill", keys=KEYS, seconds=0)
            compare(binary, {"vaylix": vaylix, "etcd": rival}, SHAPES, options, ("set",))


if __name__ == "__main__":
    main()
