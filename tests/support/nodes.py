"""Clusters of `vaylix_node.Node` on one event loop, behind proxies that hold and lose data."""

import asyncio
import re
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from vaylix_node import Node
from vaylix_node.internal.member import Member
from vaylix_node.internal.network.wire import StreamError
from vaylix_server.testing import free_ports

SECRET = "the secret of a test cluster"
MIB = 1024 * 1024


async def until(condition) -> None:
    while not condition():
        await asyncio.sleep(0.01)


async def until_compacted(directories: list[Path], pad) -> None:
    """Await `pad()` until these nodes have removed all of their present log."""

    def find_starts(directory):
        names = [path.name for path in directory.glob("wal/*.wal")]
        return [int(re.search(r"\d+", name)[0]) for name in names] or [0]

    newest = {directory: max(find_starts(directory)) for directory in directories}
    while any(min(find_starts(directory)) <= start for directory, start in newest.items()):
        await pad()


def lose_state(patch, name: str) -> None:
    """Let a node miss the cluster state, as if it had stopped just before that arrived."""
    accept = Member.accept_state

    def accept_elsewhere(member, received) -> None:
        if member.hello().node_id == name:
            raise StreamError("lost")
        accept(member, received)

    patch.setattr(Member, "accept_state", accept_elsewhere)


class Journal:
    """Keeps the first word of each command, and returns its position."""

    def __init__(self) -> None:
        self.words: list[bytes] = []
        self.restore_count = 0

    def apply(self, command):
        self.words.append(command.partition(b" ")[0])
        return len(self.words)

    def snapshot(self):
        yield from self.words

    def restore(self, chunks):
        self.words = list(chunks)
        self.restore_count += 1


class Network:
    """A proxy before each node. It knows a caller by the name in its hello: n1, n2 and so on."""

    def __init__(self) -> None:
        self.addresses: dict[str, str] = {}
        self.ports: dict[str, int] = {}
        # What has been held back since the last call of `hold`.
        self.held = bytearray()
        self._is_held = lambda _source, _target: False
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task] = set()

    async def add(self, name: str) -> None:
        (port,) = free_ports(1)
        self.ports[name] = port

        def accept(reader, writer):
            task = asyncio.create_task(self._connect(name, reader, writer))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)
            task.add_done_callback(lambda _task: writer.transport.abort())

        self._servers.append(server := await asyncio.start_server(accept, "127.0.0.1", 0))
        self.addresses[name] = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def hold(self, is_held) -> None:
        """Hold back what goes from a source to a target. It arrives late, unless it is lost."""
        self._is_held = is_held
        self.held.clear()

    def isolate(self, name: str) -> None:
        self.hold(lambda source, target: name in (source, target))

    def heal(self, *, loses: bool = False) -> None:
        for task in self._connections if loses else ():
            task.cancel()
        self.hold(lambda _source, _target: False)

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        self.heal(loses=True)
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _connect(self, target, reader, writer) -> None:
        with suppress(OSError):
            hello = await reader.read(65_536)
            source = found[1].decode() if (found := re.search(rb"\xa2(n\d)", hello)) else ""
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.ports[target])
            back = asyncio.create_task(self._copy(far_reader, writer, None, b""))
            try:
                await self._copy(reader, far_writer, (source, target), hello)
            finally:
                back.cancel()
                far_writer.transport.abort()

    async def _copy(self, reader, writer, way, data) -> None:
        with suppress(OSError):
            while data := data or await reader.read(MIB):
                if way and self._is_held(*way):
                    self.held += data
                    await until(lambda: not self._is_held(*way))
                writer.write(data)
                data = b""
                await writer.drain()
        writer.close()


class Cluster:
    """Nodes and their state machines, by name. Leaving it closes all."""

    def __init__(self, path: Path, count: int = 3, machine=Journal, **options) -> None:
        self.names = [f"n{number + 1}" for number in range(count)]
        self.network = Network()
        self.nodes: dict[str, Node] = {}
        self.machines = {}
        self.path = path
        self._machine = machine
        # A node that is alone listens for two election timeouts before it forms its cluster.
        self._options = {"election_timeout_seconds": 0.05 if count == 1 else 1.0, **options}
        self._stack = AsyncExitStack()

    async def __aenter__(self):
        self._stack.push_async_callback(self.network.close)
        for name in self.names:
            await self.network.add(name)
        return self

    async def __aexit__(self, *_):
        await self._stack.aclose()

    async def start(self, name: str = "n1", machine=None, **changes) -> Node:
        if name not in self.network.ports:
            await self.network.add(name)
        arguments = {
            "directory": self.path / name,
            "node_id": name,
            "secret": SECRET,
            "listen": f"127.0.0.1:{self.network.ports[name]}",
            **self._options,
        }
        if name in self.names:
            arguments["peers"] = {name: self.network.addresses[name] for name in self.names}
        machine = machine or self._machine()
        node = await self._stack.enter_async_context(Node(machine, **arguments | changes))
        self.nodes[name], self.machines[name] = node, machine
        return node

    async def start_all(self) -> list[Node]:
        """Return the leader first."""
        nodes = await asyncio.gather(*map(self.start, self.names))
        await asyncio.gather(*(node.read_barrier() for node in nodes))
        return sorted(nodes, key=lambda node: node.leader != node.node_id)

    async def stop(self, name: str = "n1") -> None:
        await self.nodes.pop(name).__aexit__(None, None, None)

    async def words(self) -> list[bytes]:
        """Return what all nodes that run have applied, without padding."""
        await asyncio.gather(*(node.read_barrier() for node in self.nodes.values()))
        first, *others = (self.machines[name].words for name in self.nodes)
        assert all(words == first for words in others)
        return [word for word in first if word]

    async def compact(self, *nodes: Node) -> None:
        """Propose padding until these nodes have removed all of their present log."""
        await nodes[0].propose(b"")
        directories = [self.path / node.node_id for node in nodes]
        await until_compacted(directories, lambda: nodes[0].propose(b" " * 2 * MIB))
