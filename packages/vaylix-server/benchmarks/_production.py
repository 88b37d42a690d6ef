"""Servers as the production guide sets them up, and a Valkey or Redis with the same protections.

Vaylix has TLS, a user with pattern grants, a key file, a continuous backup and metrics.
Certificates and key exchange use P-256: the servers would else agree on different curves.
"""

from __future__ import annotations

import secrets
import ssl
from contextlib import closing
from http.client import HTTPConnection
from typing import TYPE_CHECKING

import trustme
from _load import free_port, running, start_redis, start_server

import vaylix_protocol as vtp
from vaylix_server.testing import SocketClient

if TYPE_CHECKING:
    from contextlib import ExitStack
    from pathlib import Path

    from _load import Target

USER, PASSWORD = "web", "correct-horse-1"
PATTERN = "bench:*"


class Setup:
    """The certificates and keys in a directory, and a context for clients."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.authority, self.identity = directory / "ca.pem", directory / "server.pem"
        issuer = trustme.CA(key_type=trustme.KeyType.ECDSA)
        issuer.cert_pem.write_to_path(self.authority)
        issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(self.identity)
        self._backup_key = directory / "backup.key"
        self._backup_key.touch(0o600)
        self._backup_key.write_text(secrets.token_hex(32))
        self.context = ssl.create_default_context(cafile=self.authority)
        self.context.set_ecdh_curve("prime256v1")
        self._metrics_ports: list[int] = []

    def node_flags(self, database: str) -> list[str]:
        """Return the flags of one further node of a database."""
        backup = self._directory / f"{database}-backup"
        backup.mkdir(exist_ok=True)
        self._metrics_ports.append(port := free_port())
        return [
            *("--ssl", f"--tls-cert={self.identity}", f"--tls-key={self.identity}"),
            f"--tls-peer-ca={self.authority}",
            f"--key-file={self._directory / f'{port}.key'}",
            *(f"--backup-url={backup}", f"--backup-key-file={self._backup_key}"),
            f"--http-bind=127.0.0.1:{port}",
            "--max-memory-bytes=4Gi",
        ]

    def scrape(self) -> None:
        """Fetch the metrics of all nodes, as Prometheus does."""
        for port in self._metrics_ports:
            with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
                connection.request("GET", "/metrics")
                reply = connection.getresponse()
                assert reply.status == 200, reply.status
                reply.read()

    def start_vaylix(self, stack: ExitStack, name: str, programs: Path) -> tuple[Target, Target]:
        """Return the own port and the Redis port of a new server."""
        port = free_port()
        target = self._start(stack, name, programs, PATTERN, f"--listen=resp=127.0.0.1:{port}")
        target = target._replace(user=USER, password=PASSWORD)
        return target, target._replace(protocol="resp", port=str(port))

    def start_tenant(
        self, stack: ExitStack, name: str, programs: Path, prefix: str
    ) -> list[Target]:
        """Return the Redis port of a new server for a tenant, and for the administrator.

        The tenant has a prefix in database 1, with a grant and a quota.
        """
        port, pattern = free_port(), f"@db1/{prefix}*"
        flags = (f"--listen=resp=127.0.0.1:{port}", f"--memory-quotas={pattern}=1Gi")
        admin = self._start(stack, name, programs, pattern, *flags)
        admin = admin._replace(protocol="resp", port=str(port))
        return [admin._replace(user=USER, password=PASSWORD, database=1), admin]

    def _start(
        self, stack: ExitStack, name: str, programs: Path, pattern: str, *flags: str
    ) -> Target:
        """Return the administrator's target on a new server, where `USER` has a pattern."""
        flags = (*self.node_flags(name), *flags)
        started = start_server(self._directory / name, *flags, programs=programs)
        target = stack.enter_context(running(started))
        with SocketClient((target.host, int(target.port)), tls=self.context) as admin:
            admin.login(target.user, target.password)
            add_user(admin, USER, pattern)
        return target._replace(has_tls=True)

    def start_redis(self, stack: ExitStack, program: str) -> Target:
        """Return a new Valkey or Redis, which makes no backup."""
        rights = ("--user", USER, "on", f">{PASSWORD}", f"~{PATTERN}", "+@read", "+@write")
        started = start_redis(
            self._directory / "redis",
            program,
            *("--user", "default", "off", *rights, "--tcp-backlog", "4096"),
            identity=self.identity,
        )
        target = stack.enter_context(running(started))
        return target._replace(user=USER, password=PASSWORD, has_tls=True)


def add_user(admin: SocketClient, name: str, pattern: str) -> None:
    """Create a user with `PASSWORD`, who may read and write the keys of a pattern."""
    grants = [vtp.GrantPermission(what, pattern, name) for what in ("read", "write")]
    made = (vtp.CreateUser(name, PASSWORD), vtp.CreateRole(name), vtp.GrantRole(name, name))
    assert admin.ask_all([*made, *grants]) == [vtp.Ok()] * 5
