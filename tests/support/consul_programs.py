"""Consul and the programs that use its API, in a network namespace that has only loopback."""

import json
import os
import shutil
import signal
import socket
import subprocess
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple

from vaylix_server.testing import ClusterProcesses, free_ports

WAIT_SECONDS = 120
NODES = ("n1", "n2", "n3")


def require_isolation():
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "run this in a network namespace: noxfile.py -s consul"


def until(probe):
    """Return what `probe` returns, as soon as that is true; its program may not listen yet."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        with suppress(OSError, HTTPException):
            if found := probe():
                return found
        assert time.monotonic() < deadline
        time.sleep(0.1)


class Reply(NamedTuple):
    status: int
    body: bytes
    has_index: bool

    def json(self):
        return json.loads(self.body)


class Http(NamedTuple):
    """A server on loopback. Each request has a connection of its own."""

    port: int
    token: str = ""

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    def ask(self, method, target, body=b""):
        """Send bytes as they are, and any other body as JSON."""
        response, content = self._exchange(method, target, body)
        return Reply(response.status, content, "X-Consul-Index" in response.headers)

    def index(self, target):
        """Return the index that a GET gets."""
        return int(self._exchange("GET", target, b"")[0].headers["X-Consul-Index"])

    def _exchange(self, method, target, body):
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"X-Consul-Token": self.token} if self.token else {}
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=WAIT_SECONDS)) as connection:
            connection.request(method, target, data or None, headers)
            response = connection.getresponse()
            return response, response.read()

    def entry(self, key):
        """Return the fields of a key, which are none if it is absent."""
        reply = self.ask("GET", f"/v1/kv/{key}")
        assert reply.status in (200, 404), reply
        return reply.json()[0] if reply.status == 200 else {}


class Programs:
    """Runs programs in one directory. Leaving it kills them, and prints the ends of their logs."""

    def __init__(self, home):
        require_isolation()
        self.home = home
        self._path = f"{os.environ['PATH']}:/usr/sbin"
        self._processes = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self._processes:
            self.kill(process)
        for log in sorted(self.home.glob("*.log")):
            print(f"== {log}\n{log.read_text(errors='replace')[-4000:]}")  # noqa: T201

    def start(self, name, *command, **variables):
        """Start a program whose output goes to NAME.log."""
        assert shutil.which(command[0], path=self._path), f"install {command[0]}: CONTRIBUTING.md"
        # No setting or proxy of the developer is inherited, and HashiCorp's update check is off.
        environment = {"PATH": self._path, "HOME": str(self.home), "CHECKPOINT_DISABLE": "1"}
        with (self.home / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command,
                cwd=self.home,
                env=environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )
        self._processes.append(process)
        return process

    def run(self, *command, code=0, **variables):
        """Return the output of a program, which must end with this exit code."""
        process = self.start("latest", *command, **variables)
        assert process.wait(WAIT_SECONDS) == code, self.output("latest")
        return self.output("latest")

    def output(self, name):
        return (self.home / f"{name}.log").read_text()

    def kill(self, process):
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


class ConsulCluster(ClusterProcesses):
    """Three nodes of Vaylix, each with a Consul port."""

    def __init__(self, directory):
        numbers = iter(free_ports(2 * len(NODES)))
        super().__init__(directory, ports={name: next(numbers) for name in NODES})
        self.http_ports = {name: next(numbers) for name in NODES}

    def start(self, name):
        return super().start(name, f"--listen=consul=127.0.0.1:{self.http_ports[name]}")

    def kill_leader(self, during_election=lambda: None):
        """Return when the killed node has started again and serves."""
        name = self.wait_for_leader()
        self.nodes[name].kill()
        try:
            during_election()
            self.wait_for_leader(but=name)
        finally:
            self.start(name).wait_until_listening()
        self.wait_until_serving()

    def wait_until_serving(self):
        nodes = [Http(port, f"vaylix:{self.password}") for port in self.http_ports.values()]
        until(lambda: all(node.ask("GET", "/v1/kv/absent").status == 404 for node in nodes))
