"""Servers that live for one run, on this machine."""

from __future__ import annotations

import socket
import ssl
import subprocess
import time
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import vaylix_client
from vaylix_bench.certificates import write_certificates
from vaylix_bench.plan import Target
from vaylix_client import blocking

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


_START_SECONDS: Final = 20.0
_PAUSE_SECONDS: Final = 0.2
_STOP_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ManagedServers:
    """One server, or a cluster of three."""

    binary: str
    directory: Path
    count: int
    username: str
    password: str
    wal_sync: str
    write_ack_mode: str
    uses_tls: bool = False
    verifies_clients: bool = False

    def arguments(self, number: int, ports: list[int]) -> list[str]:
        """Return the command of a server, counted from 1."""
        port, name = ports[number - 1], f"node-{number}"
        flags = {
            "bind": "127.0.0.1",
            "port": port,
            "data-dir": self.directory / name,
            "user": self.username,
            "password": self.password,
            "slow-command-threshold-ms": 0,
            "wal-sync": self.wal_sync,
        }
        if self.count > 1:
            peers = [f"node-{each}@127.0.0.1:{own}" for each, own in enumerate(ports, 1)]
            flags |= {
                "node-id": name,
                "cluster-peers": ",".join(peers),
                "write-ack-mode": self.write_ack_mode,
                # Any one will do, but not the default.
                "replication-password": "vaylix-bench",
            }
        if self.uses_tls:
            certificates = self.directory / "certs"
            flags |= {
                "tls-cert": certificates / "server.crt",
                "tls-key": certificates / "server.key",
            }
            if self.verifies_clients:
                flags["tls-client-ca"] = certificates / "ca.crt"
        words = [f"--{flag}={value}" for flag, value in flags.items()]
        return [self.binary, *(["--ssl"] if self.uses_tls else []), *words]


@contextmanager
def serve(servers: ManagedServers) -> Iterator[Target]:
    """Run the servers; yield the one that accepts writes. Their files stay in the directory.

    Raises OSError when none of them does within 20 seconds.
    """
    tls = _prepare_tls(servers) if servers.uses_tls else None
    ports = _free_ports(servers.count)
    processes = [_start(servers, number, ports) for number in range(1, servers.count + 1)]
    try:
        yield _find_writable(servers, processes, ports, tls)
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            try:
                process.wait(_STOP_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def _start(servers: ManagedServers, number: int, ports: list[int]) -> subprocess.Popen[bytes]:
    home = servers.directory / f"node-{number}.logs"
    home.mkdir(parents=True)
    with (home / "stdout.log").open("wb") as out, (home / "stderr.log").open("wb") as errors:
        return subprocess.Popen(  # noqa: S603 - the command that the user has named
            servers.arguments(number, ports), stdin=subprocess.DEVNULL, stdout=out, stderr=errors
        )


def _prepare_tls(servers: ManagedServers) -> ssl.SSLContext:
    directory = servers.directory / "certs"
    write_certificates(directory, with_client=servers.verifies_clients)
    context = ssl.create_default_context(cafile=directory / "ca.crt")
    if servers.verifies_clients:
        context.load_cert_chain(directory / "client.crt", directory / "client.key")
    return context


def _free_ports(count: int) -> list[int]:
    probes = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [int(probe.getsockname()[1]) for probe in probes]
    for probe in probes:
        probe.close()
    return ports


def _find_writable(
    servers: ManagedServers,
    processes: list[subprocess.Popen[bytes]],
    ports: list[int],
    tls: ssl.SSLContext | None,
) -> Target:
    """Return the first server that accepts a write; a cluster has to elect its leader first."""
    options: vaylix_client.ConnectOptions = {
        "user": servers.username,
        "password": servers.password,
        "connect_timeout_seconds": 1.0,
    }
    if tls is not None:
        options["ssl"] = tls
    end, problems = time.monotonic() + _START_SECONDS, {}
    while time.monotonic() < end:
        for number, process in enumerate(processes, 1):
            if process.poll() is not None:
                errors = servers.directory / f"node-{number}.logs" / "stderr.log"
                raise ConnectionError(f"node-{number} has exited: {errors.read_text().strip()}")
        for port in ports:
            address = f"127.0.0.1:{port}"
            try:
                with blocking.connect(f"vaylix://localhost:{port}", **options) as client:
                    client.set("__bench-leader-probe__", "1")
            except vaylix_client.ClientError as error:
                problems[address] = str(error)
            else:
                return Target(
                    address=address,
                    host="127.0.0.1",
                    port=port,
                    username=servers.username,
                    password=servers.password,
                    tls=tls,
                    other_hosts=tuple(("127.0.0.1", each) for each in ports if each != port),
                )
        time.sleep(_PAUSE_SECONDS)
    details = "; ".join(f"{address}: {problem}" for address, problem in problems.items())
    raise ConnectionError(f"no server accepts writes: {details}; see {servers.directory}")
