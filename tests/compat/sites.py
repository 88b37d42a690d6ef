"""The setups of the upgrade drills: ports, credentials, and the flags of each node."""

import json
import re
import secrets
import subprocess
import sys
import tomllib
from pathlib import Path

import redis

from compat.record import git
from compat.test_rolling_upgrade import NAMES, RELEASES, WAIT_SECONDS_MAX
from support.logins import Issuer
from support.token_issuer import POD, TokenIssuer
from vaylix_server.settings.previous_release import OLDEST_VERSION
from vaylix_server.testing import ClusterProcesses, ServerProcess, free_ports

ROOT = Path(__file__).parents[2]
PASSWORD = "secret"
PROTOCOLS = ("vtp2", "resp", "consul", "metrics")
# The user of each login but the administrator's, and what CREATE USER takes as its password.
USERS = {
    "certificate": ("web", "certificate"),
    "token": (POD, "token"),
    "application": ("shop", "change-me-12345"),
}
# The settings that the production guide names, and does not ask every operator to set.
OPTIONAL = {"disable-compression", "wal-retain-bytes", "wal-sync"}


def run(program, *words, stdin=b"", wrapper=()):
    command = [*wrapper, Path(sys.executable).with_name(program), *words]
    return subprocess.run(
        command, input=stdin, stdout=subprocess.PIPE, timeout=WAIT_SECONDS_MAX, check=True
    ).stdout


def write_secret(path, text=None):
    """Write a file that only its owner can read; by default with a new key."""
    path.touch(0o600)
    path.write_text(text or secrets.token_hex(32))
    return path


class Login:
    """The credentials of a client. Without a secret, its certificate names the user."""

    def __init__(self, issuer, name, user=None, secret=None):
        self.user, self.secret, self.tls = user, secret, None
        if issuer is not None:
            self.ca, self.certificate = issuer.ca, issuer.certificate(name)
            self.tls = issuer.context(name)

    def redis(self, port):
        options = {"username": self.user, "password": self.secret}
        if self.tls:
            options |= {"ssl": True, "ssl_ca_certs": self.ca, "ssl_certfile": self.certificate}
        return redis.Redis("127.0.0.1", port, socket_timeout=30, retry=None, **options)


class Site:
    """Default flags, apart from those for the cluster, its password and the ports of the load."""

    def __init__(self, directory, issuer=None):
        self.directory = directory
        free = iter(free_ports(len(PROTOCOLS) * len(NAMES)))
        self.ports = {protocol: {name: next(free) for name in NAMES} for protocol in PROTOCOLS}
        self.peers = ",".join(f"{name}@{self.address('vtp2', name)}" for name in NAMES)
        self.admin = Login(issuer, "nobody", "vaylix", PASSWORD)
        self.logins = {"password": self.admin}
        # The flags that name the continuous backup, if there is one.
        self.backup = ()

    def address(self, protocol, name):
        return f"127.0.0.1:{self.ports[protocol][name]}"

    def listen(self, name, *protocols):
        return ",".join(f"{each}={self.address(each, name)}" for each in protocols)

    def released_flags(self, name):
        """Return the flags of a node of the release."""
        listen = self.listen(name, "resp", "consul")
        return f"--cluster-peers={self.peers}", f"--password={PASSWORD}", f"--listen={listen}"

    def present_flags(self, name):
        """Return the flags of a node whose operator follows the present manual."""
        return self.released_flags(name)

    def held_flags(self, name):
        """Return the flags of an upgraded node that a restart can still roll back."""
        return self.released_flags(name)

    def add_backup(self):
        key = write_secret(self.directory / "backup.key")
        (self.directory / "backup").mkdir()
        self.backup = (f"--backup-url={self.directory / 'backup'}", f"--backup-key-file={key}")

    def redis(self, name):
        return self.admin.redis(self.ports["resp"][name])

    def url(self, *ports):
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        url = f"vaylix://vaylix:{PASSWORD}@{hosts}"
        if not self.admin.tls:
            return url
        own = self.admin.certificate
        return f"{url}?ssl=true&ca_cert={self.admin.ca}&client_cert={own}&client_key={own}"

    def cluster_urls(self):
        """Return URLs of all nodes. Each begins with another node."""
        ports = list(self.ports["vtp2"].values())
        return [self.url(*ports[first:], *ports[:first]) for first in range(len(ports))]

    def shell(self, server, *words, stdin=b""):
        return run("vaylix-client", f"--url={self.url(server.address[1])}", *words, stdin=stdin)


class ProductionSite(Site):
    """The configuration file of the guide with all its optional lines, and the guide's checklist.

    Only the paths, the addresses and the node's name differ from the file.
    """

    def __init__(self, directory):
        super().__init__(directory, issuer := Issuer(directory))
        self.logins["application"] = Login(issuer, "nobody", *USERS["application"])
        self.add_backup()
        for name in NAMES:
            for folder in ("/etc/vaylix", "/var/backups/vaylix", "/archive/vaylix"):
                self._path(name, folder).mkdir(parents=True)
            etc, identity = self._path(name, "/etc/vaylix"), issuer.certificate(name).read_text()
            write_secret(etc / "password", PASSWORD)
            write_secret(etc / "replication.key", "the-password-of-the-nodes")
            write_secret(etc / "storage.key")
            write_secret(etc / "server.key", identity)
            write_secret(etc / "server.pem", identity)
            write_secret(etc / "ca.pem", issuer.ca.read_text())

    def released_flags(self, name):
        return self._configure(name, lambda page: git("show", f"{RELEASES[-1]}:{page}").decode())

    def present_flags(self, name):
        return self._configure(name, lambda page: (ROOT / page).read_text())

    def held_flags(self, name):
        return *self.released_flags(name), f"--state-machine-version-max={OLDEST_VERSION}"

    def _path(self, name, path):
        if (path := Path(path)).is_relative_to("/var/lib/vaylix"):
            return self.directory / name / path.relative_to("/var/lib/vaylix")
        return self.directory / f"{name}-root" / path.relative_to("/")

    def _configure(self, name, read_page):
        """Write the node's file from the pages of a manual, and return the flag that names it."""
        example = read_page("docs/guide/running.md").split("```toml")[1].split("```")[0]
        table = tomllib.loads(re.sub(r"(?m)^# (?=[a-z-]+ = )", "", example))
        table |= {
            key: str(self._path(name, value))
            for key, value in table.items()
            if str(value).startswith("/")
        }
        own = {
            "bind": "127.0.0.1",
            "listen": self.listen(name, "resp", "consul"),
            "http-bind": self.address("metrics", name),
            "node-id": name,
            "cluster-peers": self.peers,
        }
        assert own.keys() <= table.keys()
        assert not [key for key in table.keys() - own if "10.0.0." in str(table[key])]
        table |= own | {"port": self.ports["vtp2"][name], "memory-quotas": "cache/*=64MiB"}
        table |= dict(flag[2:].split("=", 1) for flag in self.backup)
        # So that the drill need not wait 30 s for each upload.
        table["backup-interval-seconds"] = 1
        named = set(re.findall(r"`--([a-z-]+)", read_page("docs/guide/production.md")))
        assert named - table.keys() <= OPTIONAL, "the drill lacks a setting of the production guide"
        file = self._path(name, "/etc/vaylix/vaylix.toml")
        file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items()))
        return (f"--config={file}",)


class AuditedSite(Site):
    """TLS with client certificates, logins by certificate and token, an audit sink and a backup."""

    def __init__(self, directory, sink):
        super().__init__(directory, issuer := Issuer(directory))
        tokens, node = TokenIssuer(directory), issuer.certificate("db1")
        self.logins["certificate"] = Login(issuer, USERS["certificate"][0])
        self.logins["token"] = Login(issuer, "nobody", POD, tokens.token())
        self.add_backup()
        self.flags = (
            *("--ssl", f"--tls-cert={node}", f"--tls-key={node}", f"--tls-client-ca={issuer.ca}"),
            "--audit-rotate-bytes=8192",
            *(f"--audit-sink={sink}", "--tls-client-user=cn", f"--authenticator={tokens.url}"),
        )

    def server(self, directory, *flags, ports_of=None):
        """Start a server outside the cluster. The load reaches it only on the ports of a node."""
        if ports_of is not None:
            port, listen = self.ports["vtp2"][ports_of], self.listen(ports_of, "resp")
            flags += (f"--port={port}", f"--listen={listen}")
        return ServerProcess(
            self.directory / directory, f"--password={PASSWORD}", *self.flags, *flags
        )


class Cluster(ClusterProcesses):
    """The nodes of a site. Each has the flags that `flags_of` returns for it, and `flags`."""

    def __init__(self, site, flags_of, *flags, wrapper=()):
        ports, tls = site.ports["vtp2"], site.admin.tls
        super().__init__(site.directory, *flags, ports=ports, tls=tls, wrapper=wrapper)
        self.site, self._flags_of = site, flags_of

    def flags(self, name):
        own = (f"--port={self._ports[name]}", f"--node-id={name}")
        return *own, *self._flags_of(name), *self._flags

    def start(self, name):
        """Unlike the base class, give no flag that would overrule a file's password or peers."""
        directory = self.site.directory / name
        self.nodes[name] = ServerProcess(directory, *self.flags(name), wrapper=self._wrapper)
        return self.nodes[name]
