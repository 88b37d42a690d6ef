"""A start that cannot succeed says why and what to do, and loses nothing."""

import asyncio
import gc
import json
import socket
from contextlib import suppress

import pytest

from support.nodes import SECRET, Cluster, Journal
from vaylix_node import DirectoryError, Node, NodeError, NodeStoppedError, Tls
from vaylix_server.testing import free_ports
from vaylix_storage import Engine


def contents(directory) -> dict:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.medium
async def test_a_refused_start_leaves_the_data_as_it_was(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        await (await cluster.start()).propose(b"confidential")
        with pytest.raises(DirectoryError, match="has this data directory open; stop"):
            await cluster.start()
        await cluster.stop()
        stored = contents(tmp_path)
        assert not any(
            b"confidential" in data or SECRET.encode() in data for data in stored.values()
        )
        assert "secret" not in json.loads(stored[tmp_path / "n1" / "cluster-state.json"])
        with pytest.raises(DirectoryError, match="another secret; give the secret of its first"):
            await cluster.start(secret="another secret than that")
        assert contents(tmp_path) == stored
        with pytest.raises(DirectoryError, match="of the node 'n1', not of 'n2'"):
            await cluster.start("n2", directory=tmp_path / "n1")
        taken = socket.create_server(("127.0.0.1", cluster.network.ports["n1"]))
        with taken, pytest.raises(NodeError, match=r"cannot listen at .*in use"):
            await cluster.start()
        with pytest.raises(NodeError, match=r"missing.pem.*cannot be used"):
            await cluster.start(tls=Tls(certificate="missing.pem", key="key", authority="ca"))
        await cluster.start()
        assert await cluster.words() == [b"confidential"]


@pytest.mark.medium
async def test_a_damaged_directory_is_refused_with_the_way_to_replace_the_node(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start()
        await cluster.compact(node)
        await node.propose(b"kept")
        await cluster.stop()
        for pattern in (
            "wal/closed-*",
            "snapshots/*.snapshot",
            "keyring.bin",
            "cluster-state.json",
        ):
            files = {path: path.read_bytes() for path in (tmp_path / "n1").glob(pattern)}
            for is_lost in (False, True):
                for path, whole in files.items():
                    path.unlink() if is_lost else path.write_bytes(b"?" + whole[1:])
                with pytest.raises(DirectoryError) as raised:
                    await cluster.start()
                assert "`remove_member`" in raised.value.remedy, raised.value
            for path, whole in files.items():
                path.write_bytes(whole)
        await cluster.start()
        assert await cluster.words() == [b"kept"]


async def test_the_directory_of_a_server_or_of_another_program_is_refused(tmp_path) -> None:
    Engine.open(tmp_path / "server", now_ms=0).close()
    (tmp_path / "letter.txt").write_text("not a directory")
    stored = contents(tmp_path)
    async with Cluster(tmp_path, 1) as cluster:
        with pytest.raises(DirectoryError, match=r"belongs to a Vaylix server.*choose another"):
            await cluster.start(directory=tmp_path / "server")
        with pytest.raises(DirectoryError, match=r"holds letter.txt.*choose another"):
            await cluster.start(directory=tmp_path)
        with pytest.raises(DirectoryError, match=r"letter\.txt.*check the path"):
            await cluster.start(directory=tmp_path / "letter.txt")
    assert contents(tmp_path) == stored


async def test_a_cancelled_start_releases_the_directory_and_a_node_runs_once(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        starting = asyncio.create_task(cluster.start())
        await asyncio.sleep(0)
        starting.cancel()
        await asyncio.wait([starting])
        assert starting.cancelled()
        node = await cluster.start()
        with pytest.raises(NodeStoppedError, match="runs once"):
            await node.__aenter__()
        assert await node.propose(b"") == 1


async def test_a_connection_that_is_accepted_during_the_stop_is_closed(tmp_path) -> None:
    loop = asyncio.get_running_loop()
    async with Cluster(tmp_path, 1) as cluster, asyncio.timeout(60):
        for turns in range(6):
            await cluster.start()
            stopping = asyncio.create_task(cluster.stop())
            for _ in range(turns):
                await asyncio.sleep(0)
            with suppress(ConnectionError), socket.socket() as peer:
                peer.connect(("127.0.0.1", cluster.network.ports["n1"]))
                peer.setblocking(False)
                while await loop.sock_recv(peer, 1024):
                    pass
            await stopping
            # A transport that was left open warns when it is collected.
            gc.collect()


class Asynchronous(Journal):
    async def apply(self, command): ...


class Lazy(Journal):
    def restore(self, chunks):
        for chunk in chunks:
            yield self.words.append(chunk)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"machine": Journal}, "an instance of Journal"),
        ({"machine": object()}, "needs a method `apply`"),
        ({"machine": Asynchronous()}, "not `async`"),
        ({"machine": Lazy()}, "`restore` must not yield"),
        ({"node_id": ""}, "1 to 255 bytes"),
        ({"node_id": 1}, "is a str"),
        ({"node_id": "b"}, "must name this node"),
        ({"peers": None}, "give peers .* or listen"),
        ({"peers": ["127.0.0.1:1"]}, "must map each node id"),
        ({"peers": {"a": "127.0.0.1"}}, "is not 'host:port'"),
        ({"peers": {"a": ("127.0.0.1", 1)}}, "is not 'host:port'"),
        ({"peers": {"a": "0.0.0.0:1"}}, "one for listen"),
        ({"peers": {"a": "127.0.0.1:1", "b": "127.0.0.1:1"}}, "its own address"),
        ({"listen": 7101}, "is not 'host:port'"),
        ({"secret": "short"}, "at least 16 bytes"),
        ({"secret": None}, "must be str or bytes"),
        ({"tls": True}, "must be a `Tls`"),
        ({"election_timeout_seconds": 0}, "from 0.05"),
    ],
)
def test_a_bad_argument_is_refused_before_anything_is_made(changes, message, tmp_path) -> None:
    arguments = {"machine": Journal(), "node_id": "a", "peers": {"a": "127.0.0.1:1"}}
    with pytest.raises((TypeError, ValueError), match=message):
        Node(**arguments | {"secret": SECRET} | changes, directory=tmp_path / "a")
    assert not any(tmp_path.iterdir())


async def test_a_call_before_the_start_names_the_block_that_it_needs(tmp_path) -> None:
    node = Node(Journal(), directory=tmp_path, node_id="a", listen="127.0.0.1:1", secret=SECRET)
    for call in (node.propose(b""), node.read_barrier(), node.wait_stopped()):
        with pytest.raises(NodeStoppedError, match="inside `async with`"):
            await call


async def test_the_ipv6_wildcard_accepts_ipv4(tmp_path) -> None:
    if not socket.has_dualstack_ipv6():
        pytest.skip("this machine has no IPv6")
    (port,) = free_ports(1)
    listen = f"[::]:{port}"
    async with Node(Journal(), directory=tmp_path, node_id="a", listen=listen, secret=SECRET):
        with socket.socket() as probe:
            assert probe.connect_ex(("127.0.0.1", port)) == 0
