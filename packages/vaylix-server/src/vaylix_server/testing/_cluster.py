"""Several servers on loopback that form a cluster, as processes that can be killed."""

from __future__ import annotations

import time
from contextlib import ExitStack, suppress
from math import inf
from typing import TYPE_CHECKING, Self

from vaylix_protocol import Entries, ErrorCode, ErrorReply, Health, ShowReplication
from vaylix_server.testing._ports import free_ports
from vaylix_server.testing._process import ServerProcess, SocketClient

if TYPE_CHECKING:
    import ssl
    from collections.abc import Sequence
    from pathlib import Path
    from types import TracebackType


_TIMEOUT_SECONDS = 60.0
# How long a node may take for an answer, also on a busy machine.
_ANSWER_SECONDS = 5.0
_FOLLOWING = ("streaming", "catching_up")


class ClusterProcesses:
    """A cluster of `count` server processes, named `n1`, `n2` and so on.

        with ClusterProcesses(directory, count=3) as cluster:
            name = cluster.wait_for_leader()
            with cluster.admin(name) as client:
                ...

    Each node has the data directory `directory / name`, and gets `flags` on its `vaylix` command
    line. `ports` maps the names to the ports on which the nodes listen; the default is free ports.
    `addresses` maps the names to the HOST:PORT at which the other nodes connect, if that differs,
    as with a proxy. If the flags turn TLS on, pass the context for clients as `tls`. `wrapper` is a
    command, such as `strace`, that is put before the command line of each node.
    """

    def __init__(
        self,
        directory: Path,
        *flags: str,
        count: int = 3,
        addresses: dict[str, str] | None = None,
        ports: dict[str, int] | None = None,
        tls: ssl.SSLContext | None = None,
        wrapper: Sequence[str] = (),
    ) -> None:
        self._tls = tls
        self._wrapper = wrapper
        # The administrator's password, with which nodes start and `admin` logs in.
        self.password = "secret"  # noqa: S105 - of servers that live as long as a test
        names = [f"n{number}" for number in range(1, count + 1)]
        self._directory = directory
        self._flags = flags
        self._ports = ports or dict(zip(names, free_ports(count), strict=True))
        self._peers = addresses or {name: f"127.0.0.1:{port}" for name, port in self._ports.items()}
        self.nodes: dict[str, ServerProcess] = {}
        # One client of each node.
        self._watchers: dict[str, SocketClient] = {}

    def __enter__(self) -> Self:
        """Start all nodes that do not run yet, and wait until they listen."""
        try:
            for name in self._ports:
                if name not in self.nodes:
                    self.start(name)
            for node in self.nodes.values():
                node.wait_until_listening()
        except BaseException as error:
            self.__exit__(type(error), error, error.__traceback__)
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Stop all nodes that still run, with force if an exception is propagating."""
        with ExitStack() as ends:
            for node in self.nodes.values():
                ends.push(node)
            for watcher in self._watchers.values():
                ends.callback(watcher.close)
            if kind is not None:
                for node in self.nodes.values():
                    node.__exit__(kind, error, traceback)

    def start(self, name: str, *flags: str) -> ServerProcess:
        """Start or restart a node; `flags` are added to those that all nodes have."""
        if name in self._watchers:
            self._watchers.pop(name).close()
        peers = ",".join(f"{peer}@{address}" for peer, address in self._peers.items())
        self.nodes[name] = node = ServerProcess(
            self._directory / name,
            f"--port={self._ports[name]}",
            f"--node-id={name}",
            f"--cluster-peers={peers}",
            f"--password={self.password}",
            *self._flags,
            *flags,
            wrapper=self._wrapper,
        )
        return node

    def add(self, name: str, *, upstream: str | None = None) -> str:
        """Start a further node, and return its address.

        With `upstream`, it joins through the node of that name as a read replica, a member that
        does not vote. Otherwise it waits until the caller adds it with CLUSTER JOIN.
        """
        if name not in self._ports:
            (self._ports[name],) = free_ports(1)
        address = f"127.0.0.1:{self._ports[name]}"
        flags = [f"--replication-advertise-addr={address}"]
        if upstream is not None:
            flags.append(f"--replication-upstream=127.0.0.1:{self._ports[upstream]}")
        self.nodes[name] = node = ServerProcess(
            self._directory / name,
            f"--port={self._ports[name]}",
            f"--node-id={name}",
            "--replication-role=follower",
            f"--password={self.password}",
            *self._flags,
            *flags,
            wrapper=self._wrapper,
        )
        node.wait_until_listening()
        return address

    def admin(
        self, name: str, *, timeout_seconds: float = 30.0, reads_at_leader: bool = False
    ) -> SocketClient:
        """Connect to the node `name`, log in as the administrator, and return the client."""
        client = SocketClient(
            ("127.0.0.1", self._ports[name]),
            timeout_seconds=timeout_seconds,
            tls=self._tls,
            reads_at_leader=reads_at_leader,
        )
        try:
            client.login(password=self.password)
        except BaseException:
            client.close()
            raise
        return client

    def health(self, name: str) -> dict[str, str]:
        """Return the fields of a node's reply to HEALTH; raises OSError if it does not answer."""
        return self._report(name, Health())

    def _report(self, name: str, request: Health | ShowReplication) -> dict[str, str]:
        if name not in self._watchers:
            self._watchers[name] = self.admin(name, timeout_seconds=_ANSWER_SECONDS)
        try:
            watcher = self._watchers[name]
            reply = watcher.ask(request)
            if isinstance(reply, ErrorReply) and reply.code == ErrorCode.AUTH_REQUIRED.code:
                # The users of a snapshot end the logins from before a new node had any.
                watcher.login(password=self.password)
                reply = watcher.ask(request)
        except OSError:
            # An answer that comes too late would be mistaken for that to the next request.
            self._watchers.pop(name).close()
            raise
        assert isinstance(reply, Entries), reply
        return {key.decode(): value.decode() for key, value in reply.pairs}

    def wait_for_leader(self, *, but: str | None = None) -> str:
        """Wait until a node other than `but` answers as the leader, and return its name."""
        end = time.monotonic() + _TIMEOUT_SECONDS
        while time.monotonic() < end:
            for name in self.nodes:
                with suppress(OSError):
                    health = self.health(name) if name != but else {}
                    if health.get("role") == "leader" and health["ready"] == "true":
                        return name
            time.sleep(0.02)
        lines = {name: node.lines[-5:] for name, node in self.nodes.items()}
        raise TimeoutError(f"no leader within {_TIMEOUT_SECONDS} s: {lines}")

    def wait_until_current(self, name: str) -> None:
        """Wait until a node follows a leader and has caught up.

        The node has caught up once it has applied all writes that it lacked when this call first
        measured its lag. Later writes do not count. Raises TimeoutError after 60 s.
        """
        end, goal = time.monotonic() + _TIMEOUT_SECONDS, inf
        while time.monotonic() < end:
            with suppress(OSError):
                health = self.health(name)
                if health["ready"] == "true" and health.get("follower_phase") in _FOLLOWING:
                    report = self._report(name, ShowReplication())
                    applied = int(report["local_last_applied_sequence"])
                    # The first end of the log counts: while clients write, a lag always remains.
                    if (lag := report["follower_lag_entries"]).isdigit():
                        goal = min(goal, applied + int(lag))
                    if applied >= goal:
                        return
            time.sleep(0.02)
        raise TimeoutError(f"{name} does not catch up: {self.nodes[name].lines[-5:]}")
