"""Three nodes of Vaylix or of etcd that can be stopped, and the clients that count on them."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing, suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from _etcd import EtcdProcesses, GrpcClient, field, find_leader, find_number

import vaylix_protocol as vtp
from vaylix_client.aio import connect
from vaylix_server.testing import ClusterProcesses, WireClient, free_ports

if TYPE_CHECKING:
    from pathlib import Path

NODES = range(3)
ALL_NODES = "Python client, all nodes"
BALANCED = "Python client, behind a balancer"
AT_FOLLOWER = "VTP2 at a follower"
_HOST = "127.0.0.1"
_READ_KEYS = 100

# Adds one to the counter of a key, and returns its new value.
Increment: TypeAlias = Callable[[bytes], Awaitable[int]]


class ReplyError(Exception):
    """An error reply; the connection can still be used."""


class Placement(Enum):
    """Where a client is connected when a fault begins."""

    OWN_CHOICE = auto()
    SURVIVING_FOLLOWER = auto()
    FAILING_NODE = auto()


class ClientKind(NamedTuple):
    """`connect` gets the node that the client reaches first."""

    name: str
    connect: Callable[[int], AbstractAsyncContextManager[Increment]]
    placement: Placement = Placement.SURVIVING_FOLLOWER


class Vaylix:
    """Followers serve clients; flags are those of each node."""

    def __init__(self, directory: Path, *flags: str) -> None:
        ports = free_ports(2 * len(NODES))
        self._ports, self._resp_ports = ports[: len(NODES)], ports[len(NODES) :]
        self._names = [f"n{node + 1}" for node in NODES]
        by_name = dict(zip(self._names, self._ports, strict=True))
        self._cluster = ClusterProcesses(directory, *flags, ports=by_name)
        self.kinds = (
            ClientKind(ALL_NODES, self._connect_to_all, Placement.OWN_CHOICE),
            ClientKind(BALANCED, self._connect_to_balancer, Placement.FAILING_NODE),
            ClientKind(AT_FOLLOWER, self._connect_vtp2),
            ClientKind("Redis port at a follower", self._connect_resp),
        )

    def start(self, node: int) -> None:
        self._cluster.start(self._names[node], f"--listen=resp={_HOST}:{self._resp_ports[node]}")

    def signal(self, node: int, number: int) -> None:
        self._cluster.nodes[self._names[node]].signal(number)

    def wait_for_exit(self, node: int) -> None:
        self._cluster.nodes[self._names[node]].wait()

    def find_leader(self) -> int:
        return self._names.index(self._cluster.wait_for_leader())

    async def read(self, node: int, keys: Sequence[bytes]) -> list[int]:
        """Return counters, linearizably; raises OSError or `ReplyError`."""
        values: list[int] = []
        async with self._open(node) as wire:
            for first in range(0, len(keys), _READ_KEYS):
                reply = await _ask(wire, vtp.Read(tuple(keys[first : first + _READ_KEYS])))
                assert isinstance(reply, vtp.Items), reply
                values += (int(item.value or 0) for item in reply.items)
        return values

    def close(self) -> None:
        # With an exception, the nodes are killed: one of them may be frozen.
        self._cluster.__exit__(SystemExit, None, None)

    @asynccontextmanager
    async def _open(self, node: int) -> AsyncIterator[WireClient]:
        loop = asyncio.get_running_loop()
        _, wire = await loop.create_connection(WireClient, _HOST, self._ports[node])
        with closing(wire):
            await wire.say_hello()
            await _ask(wire, vtp.Auth("vaylix", self._cluster.password))
            yield wire

    def _connect_to_all(self, node: int) -> AbstractAsyncContextManager[Increment]:
        return self._connect_python(self._ports[node:] + self._ports[:node])

    @asynccontextmanager
    async def _connect_to_balancer(self, node: int) -> AsyncIterator[Increment]:
        # Other clients of a balancer leave its rotation at any node, also at the failed one.
        rotation = itertools.islice(itertools.cycle(self._ports), random.choice(NODES), None)
        async with (
            _balance(itertools.chain([self._ports[node]], rotation)) as port,
            self._connect_python([port]) as increment,
        ):
            yield increment

    @asynccontextmanager
    async def _connect_python(self, ports: list[int]) -> AsyncIterator[Increment]:
        hosts = ",".join(f"{_HOST}:{port}" for port in ports)
        async with await connect(f"vaylix://vaylix:{self._cluster.password}@{hosts}") as client:
            yield lambda key: client.incr(key.decode())

    @asynccontextmanager
    async def _connect_vtp2(self, node: int) -> AsyncIterator[Increment]:
        """Unlike the Python client, this one hides no error of the server."""

        async def increment(key: bytes) -> int:
            reply = await _ask(wire, vtp.Incr(key))
            assert isinstance(reply, vtp.Integer), reply
            return reply.value

        async with self._open(node) as wire:
            yield increment

    @asynccontextmanager
    async def _connect_resp(self, node: int) -> AsyncIterator[Increment]:
        async def ask(command: bytes, argument: bytes) -> bytes:
            words = (b"$%d\r\n%b\r\n" % (len(word), word) for word in (command, argument))
            writer.write(b"*2\r\n" + b"".join(words))
            if not (line := await reader.readline()):
                raise ConnectionError("the server has closed the connection")
            if line.startswith(b"-"):
                raise ReplyError(line[1:60].decode().strip())
            return line[1:]

        async def increment(key: bytes) -> int:
            return int(await ask(b"INCR", key))

        reader, writer = await asyncio.open_connection(_HOST, self._resp_ports[node])
        with closing(writer):
            await ask(b"AUTH", self._cluster.password.encode())
            yield increment


@asynccontextmanager
async def _balance(rotation: Iterator[int]) -> AsyncIterator[int]:
    """Yield the port of a balancer that checks no health, and tries no second node."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            # uvloop raises RuntimeError for a write after the peer has reset the connection.
            while (data := await reader.read(65_536)) and not writer.is_closing():
                writer.write(data)
                await writer.drain()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection(_HOST, next(rotation))
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    with closing(await asyncio.start_server(serve, _HOST, 0)) as server:
        yield server.sockets[0].getsockname()[1]


async def _ask(wire: WireClient, command: vtp.Command) -> vtp.Reply:
    reply = await wire.ask(command)
    if isinstance(reply, vtp.ErrorReply):
        raise ReplyError(f"{reply.code} {reply.name}")
    return reply


class Etcd:
    """It has no INCR, but the version of a key counts its puts. Fields are those of rpc.proto."""

    def __init__(self, directory: Path, timeout_seconds: float) -> None:
        self._cluster = EtcdProcesses(directory, len(NODES))
        self._timeout_seconds = timeout_seconds
        self.start, self.close = self._cluster.start, self._cluster.close
        self.kinds = (
            ClientKind("gRPC, all nodes", self._connect_all, Placement.OWN_CHOICE),
            ClientKind("gRPC at a follower", self._connect),
        )

    def signal(self, node: int, number: int) -> None:
        self._cluster.nodes[node].send_signal(number)

    def wait_for_exit(self, node: int) -> None:
        self._cluster.nodes[node].wait()

    def find_leader(self) -> int:
        return self._cluster.ports.index(find_leader(self._cluster.ports))

    async def read(self, node: int, keys: Sequence[bytes]) -> list[int]:
        """Return counters, linearizably; raises OSError."""
        wire = await self._open(node)
        with closing(wire.transport):
            return [await self._ask_version(wire, "KV/Range", field(1, key)) for key in keys]

    async def _open(self, node: int) -> GrpcClient:
        loop = asyncio.get_running_loop()
        return (await loop.create_connection(GrpcClient, _HOST, self._cluster.ports[node]))[1]

    async def _ask_version(self, wire: GrpcClient, method: str, request: bytes) -> int:
        async with asyncio.timeout(self._timeout_seconds):
            return find_number(await wire.ask(method, request), 2, 4)

    async def _put(self, wire: GrpcClient, key: bytes) -> int:
        returns_previous = field(4, 1)
        return 1 + await self._ask_version(wire, "KV/Put", field(1, key) + returns_previous)

    @asynccontextmanager
    async def _connect(self, node: int) -> AsyncIterator[Increment]:
        wire = await self._open(node)
        with closing(wire.transport):
            yield lambda key: self._put(wire, key)

    @asynccontextmanager
    async def _connect_all(self, node: int) -> AsyncIterator[Increment]:
        """Go to the next node after a failure. As in etcd's clients, no put is sent twice."""
        wire, following = await self._open(node), itertools.count(node + 1)

        async def increment(key: bytes) -> int:
            nonlocal wire
            while wire.transport.is_closing() or wire.is_going_away:
                wire.transport.close()
                with suppress(OSError):
                    wire = await self._open(next(following) % len(NODES))
            try:
                return await self._put(wire, key)
            except OSError as error:
                wire.transport.close()
                raise ReplyError(str(error) or type(error).__name__) from error

        try:
            yield increment
        finally:
            wire.transport.close()


System: TypeAlias = Vaylix | Etcd
