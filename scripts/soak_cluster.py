"""Three nodes in the production setup, and their load, for `soak.py`.

The nodes have TLS on all ports, a continuous backup, a quota, snapshots and a rotating audit log.
Each round opens new connections to all ports, and uses a new lock, watch, script and HTTP session.
Intervals and retention windows are short, so that all of them pass several times in a minute.
"""

from __future__ import annotations

import base64
import http.client
import os
import ssl
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

import redis
import trustme

from vaylix_client.blocking import connect
from vaylix_server.testing import ClusterProcesses

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from vaylix_server.testing import ServerProcess

FLAGS = (
    "--listen=resp=127.0.0.1:0,consul=127.0.0.1:0",
    "--http-bind=127.0.0.1:0",
    "--memory-quotas=cache/*=50MiB",
    "--snapshot-interval-seconds=5",
    "--wal-retain-seconds=10",
    "--backup-interval-seconds=2",
    "--backup-window-seconds=20",
    "--audit-rotate-bytes=1MiB",
    "--audit-retain-files=2",
)
# Lets glibc return the 19 MiB of a password check. Otherwise each thread keeps them from its first
# check on, which looks like growth, and a leak can hide in that free space.
WRAPPER = ("env", f"MALLOC_MMAP_THRESHOLD_={16 * 2**20}")
RENEWAL_SECONDS = 10
# Bounds the data in the retention windows on a fast machine.
PAUSE_SECONDS = 0.05
TIMEOUT_SECONDS = 30


class ProductionCluster:
    """The cluster and its clients. A request that fails raises its error."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._authority = trustme.CA()
        self._ca_file, self._identity = directory / "ca.pem", directory / "node.pem"
        self._authority.cert_pem.write_to_path(self._ca_file)
        self._tls = ssl.create_default_context(cafile=self._ca_file)
        self._renew_certificate()
        key = directory / "backup.key"
        key.touch(0o600)
        key.write_text(os.urandom(32).hex())
        (directory / "backup").mkdir()
        self._backup = (f"--backup-url={directory}/backup", f"--backup-key-file={key}")
        self._cluster = ClusterProcesses(
            directory,
            *FLAGS,
            *self._backup,
            *("--ssl", f"--tls-cert={self._identity}", f"--tls-key={self._identity}"),
            f"--tls-peer-ca={self._ca_file}",
            tls=self._tls,
            wrapper=WRAPPER,
        )
        self._login = f"vaylix:{self._cluster.password}"
        self.rounds = 0

    @contextmanager
    def running(self) -> Iterator[dict[str, ServerProcess]]:
        """Run the nodes, and yield them by name once all are ready."""
        with self._cluster as cluster:
            for name in cluster.nodes.keys() - {cluster.wait_for_leader()}:
                cluster.wait_until_current(name)
            yield cluster.nodes

    def work(self) -> None:
        """Do one round. The nodes alternate in serving the Redis and HTTP requests."""
        self.rounds += 1
        with connect(self._url()) as client, client.lock(f"locks/{self.rounds}", ttl=15):
            client.incr("rounds")
            next(client.watch(f"config/{self.rounds}"))
        nodes = list(self._cluster.nodes.values())
        node = nodes[self.rounds % len(nodes)]
        self._use_redis_port(node)
        self._use_http_port(node)
        if time.monotonic() >= self._renew_at:
            self._renew_certificate()
        time.sleep(PAUSE_SECONDS)

    def check_counter(self) -> list[str]:
        """Return a problem unless each round was counted once."""
        with connect(self._url()) as client:
            counted = int(client.get("rounds") or 0)
        return [] if counted == self.rounds else [f"{counted} of {self.rounds} rounds were counted"]

    def check_health(self) -> list[str]:
        """Return the faults that no request shows, such as those of snapshots and certificates."""
        reasons = {name: self._cluster.health(name)["reason"] for name in self._cluster.nodes}
        return [f"{name} reports {text}" for name, text in reasons.items() if text != "none"]

    def verify_backup(self) -> list[str]:
        """Return a problem unless `vaylix backup verify` succeeds."""
        command = [sys.executable, "-m", "vaylix_server", "backup", "verify", *self._backup]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return [f"the backup is faulty: {done.stdout}{done.stderr}"] if done.returncode else []

    def _url(self) -> str:
        hosts = ",".join(f"127.0.0.1:{node.address[1]}" for node in self._cluster.nodes.values())
        return f"vaylix://{self._login}@{hosts}?ssl=true&ca_cert={self._ca_file}"

    def _use_redis_port(self, node: ServerProcess) -> None:
        with redis.Redis(
            *node.address_of("resp"),
            password=self._cluster.password,
            ssl=True,
            ssl_ca_certs=str(self._ca_file),
            socket_timeout=TIMEOUT_SECONDS,
        ) as client:
            client.set(f"cache/{self.rounds}", os.urandom(20_000), ex=5)
            client.eval(f"return redis.call('hset', KEYS[1], 'f', {self.rounds})", 1, "hash")

    def _use_http_port(self, node: ServerProcess) -> None:
        headers = {"Authorization": f"Basic {base64.b64encode(self._login.encode()).decode()}"}
        client = http.client.HTTPSConnection(
            *node.address_of("consul"), context=self._tls, timeout=TIMEOUT_SECONDS
        )
        with closing(client):
            client.request("PUT", "/v1/session/create", '{"TTL": "10s"}', headers)
            response = client.getresponse()
            assert response.status == http.HTTPStatus.OK, response.read()

    def _renew_certificate(self) -> None:
        new = self._identity.with_suffix(".new")
        self._authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(new)
        new.replace(self._identity)
        self._renew_at = time.monotonic() + RENEWAL_SECONDS
