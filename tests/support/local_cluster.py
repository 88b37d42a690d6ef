"""Whole servers of a cluster in the test's own event loop, connected over loopback.

They start in milliseconds, unlike processes, but cannot be killed or frozen.
"""

from __future__ import annotations

import asyncio
import io
from contextlib import AsyncExitStack
from dataclasses import replace

import msgspec

from vaylix_node.internal.member import Member
from vaylix_protocol import Auth, Entries, Health, Ok
from vaylix_server.app.server import compose
from vaylix_server.cluster.messages import ForwardReply
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import WireClient, free_ports

QUICK = Settings(
    disable_auth=True,
    password="only-for-peers",
    replication_heartbeat_interval_ms=50,
    replication_election_timeout_min_ms=500,
    replication_election_timeout_max_ms=1000,
)


async def until(condition):
    """Return the first true result of an async function."""
    async with asyncio.timeout(60):
        while not (result := await condition()):
            await asyncio.sleep(0.01)
    return result


async def stop_all(nodes) -> None:
    """Stop nodes together; their leader does not wait for a successor."""
    for node in nodes:
        if node.is_running and (cluster := node.server.services.cluster) is not None:
            cluster._member._leadership._election_seconds = 0
    await asyncio.gather(*(node.stop() for node in nodes))


def lose_messages(monkeypatch, node, is_lost) -> list:
    """Let a node miss messages, also after a restart; return a list that collects them."""
    receive, lost = Member.receive, []

    def filtered(member, hello, messages) -> None:
        for message in messages:
            if member is node.server.services.cluster._member and is_lost(message):
                lost.append(message)
            else:
                receive(member, hello, [message])

    # Not in the driver: the methods of a compiled class cannot be replaced.
    monkeypatch.setattr(Member, "receive", filtered)
    return lost


def forwarded_results(monkeypatch, node, *, are_lost: bool) -> list:
    """Return a list that collects the results that leaders send to a follower."""
    cluster, results = node.server.services.cluster, []
    handle = cluster.on_message

    def collect(sender, message) -> None:
        if isinstance(message, ForwardReply):
            results.extend(message.results)
            if are_lost:
                message = msgspec.structs.replace(message, results=[])
        handle(sender, message)

    monkeypatch.setattr(cluster, "on_message", collect)
    return results


class LocalNode:
    """A server that can be stopped and started again; `client` is connected while it runs."""

    def __init__(self, settings: Settings, plugins) -> None:
        self.name = settings.node_id
        self.settings = settings
        self._plugins = plugins
        self._running = AsyncExitStack()
        self.is_running = False

    async def start(self, *, logs_in: bool = True) -> None:
        self.output = io.StringIO()
        self.server = compose(self.settings, extra_plugins=self._plugins, log=EventLog(self.output))
        await self._running.enter_async_context(self.server)
        if logs_in:
            self.client = await self.connect()
        self.is_running = True

    async def stop(self) -> None:
        self.is_running = False
        await self._running.aclose()

    async def connect(self, settings=None) -> WireClient:
        loop, client = asyncio.get_running_loop(), WireClient(settings)
        await loop.create_connection(lambda: client, "127.0.0.1", self.settings.port)
        self._running.callback(client.close)
        await client.say_hello()
        if not self.settings.disable_auth:
            assert await client.ask(Auth(self.settings.user, self.settings.password)) == Ok()
        return client

    async def ask(self, command):
        return await self.client.ask(command)

    async def fields(self, command) -> dict[str, str]:
        reply = await self.ask(command)
        assert isinstance(reply, Entries), reply
        return {key.decode(): value.decode() for key, value in reply.pairs}

    async def health(self) -> dict[str, str]:
        return await self.fields(Health())

    async def wait_for(self, **expected: str) -> None:
        """Return when HEALTH has these fields."""

        async def has_them() -> bool:
            return expected.items() <= (await self.health()).items()

        await until(has_them)

    async def wait_for_line(self, text: str) -> None:
        async def has_it() -> bool:
            return text in self.output.getvalue()

        await until(has_it)


class LocalCluster:
    """Nodes `n1`, `n2` ...; keywords are settings."""

    def __init__(self, directory, count: int = 3, plugins=(), **settings) -> None:
        ports = {f"n{number}": port for number, port in enumerate(free_ports(count), 1)}
        peers = ",".join(f"{name}@127.0.0.1:{port}" for name, port in ports.items())
        shared = replace(QUICK, node_id="n1", cluster_peers=peers, **settings)
        self.nodes = [
            LocalNode(replace(shared, node_id=name, port=port, data_dir=directory / name), plugins)
            for name, port in ports.items()
        ]

    async def __aenter__(self):
        for node in self.nodes:
            await node.start()
        return self

    async def __aexit__(self, *_) -> None:
        await stop_all(self.nodes)

    async def add(self, name: str, **settings) -> LocalNode:
        """Start a node that waits for CLUSTER JOIN, or with an upstream a read replica."""
        first, (port,) = self.nodes[0].settings, free_ports(1)
        own = replace(
            first,
            node_id=name,
            port=port,
            data_dir=first.data_dir.with_name(name),
            cluster_peers="",
            replication_role="follower",
            replication_advertise_addr=f"127.0.0.1:{port}",
            **settings,
        )
        self.nodes.append(node := LocalNode(own, ()))
        await node.start()
        return node

    async def roles(self, among=None) -> list[LocalNode]:
        """Wait until all nodes that run are ready; return them, the leader first."""

        async def settled():
            found = {node: await node.health() for node in among or self.nodes if node.is_running}
            nodes = sorted(found, key=lambda node: found[node]["role"] != "leader")
            are_ready = all(health["ready"] == "true" for health in found.values())
            return are_ready and found[nodes[0]]["role"] == "leader" and nodes

        return await until(settled)
