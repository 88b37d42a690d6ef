"""Only a proof makes a node stop serving: not a claim, a wrong key, a replay or a reflection."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from vaylix_node.internal.members.bootstrap import create_cluster
from vaylix_node.internal.members.notices import (
    FORMER_MEMBERS_MAX,
    Kind,
    derive_keys,
    make_notice,
    with_former_cluster,
    with_removals,
)
from vaylix_node.internal.members.state import ClusterState, NewNode
from vaylix_node.internal.network.stream import PeerStream, encode_frame
from vaylix_node.internal.network.wire import Notice, Refusal, Removed, StreamError
from vaylix_server.app import server as server_module
from vaylix_server.cluster.dialect import PEER_NAME


def cluster_of(node):
    return node.server.services.cluster


async def assert_serves(node) -> None:
    assert await node.ask(vtp.Set(b"k", b"1")) == vtp.Ok()
    assert not (node.settings.data_dir / "fence.json").exists()


async def call(node, answer) -> None:
    """Dial as a member of another cluster, and send what `answer` makes of the node's hello."""
    reader, writer = await asyncio.open_connection("127.0.0.1", node.settings.port)
    settings = vtp.ConnectionSettings(client_name=PEER_NAME, compression=vtp.Compression.NONE)
    connection = vtp.Connection(vtp.Role.CLIENT, settings)
    for make in (
        connection.hello,
        lambda: connection.send_request(bytes(16), vtp.OpenPeerStream()),
    ):
        writer.write(make())
        while not connection.receive_data(await reader.read(4096)):
            pass
    hello = msgspec.structs.replace(
        cluster_of(node)._member.hello(), node_id="b", directory_id="dir-b", cluster_id="another"
    )
    stream = PeerStream(hello, lambda _: b"", dials=True)
    writer.write(stream.to_send)
    while stream.peer is None:
        stream.receive(await reader.read(4096))
    writer.write(encode_frame(answer(stream.peer)))
    # The node closes when it has handled that.
    await reader.read()
    writer.close()


async def test_a_caller_stops_a_single_node_only_with_a_fresh_proof_of_the_credentials(tmp_path):
    async with LocalCluster(tmp_path, count=1, auth_failure_limit=4) as cluster:
        (node,) = await cluster.roles()
        key = cluster_of(node)._credentials.configured_key()
        earlier = cluster_of(node)._member.hello()

        def refusal(kind, keys, hello):
            return Refusal("stop", make_notice(kind, "b", keys, hello))

        await asyncio.gather(
            call(node, lambda _: Removed()),
            call(node, lambda _: Refusal("n1 is known with another data directory")),
            call(node, lambda hello: refusal(Kind.NAME_TAKEN, [], hello)),
            call(node, lambda hello: refusal(Kind.NAME_TAKEN, [b"", b"a guess"], hello)),
            call(node, lambda _: refusal(Kind.NAME_TAKEN, [key], earlier)),
            call(node, lambda hello: refusal(Kind.REMOVED, [key], hello)),
            call(node, lambda _: Refusal("stop", Notice("of a later release", "b", (b"",)))),
        )
        await assert_serves(node)
        # The fourth wrong proof locks the address, as it does for any peer.
        await call(node, lambda hello: refusal(Kind.NAME_TAKEN, [b"another guess"], hello))
        await call(node, lambda hello: refusal(Kind.NAME_TAKEN, [key], hello))
        await assert_serves(node)
        assert cluster_of(node).lockout.unlock(PEER_NAME) == 1
        await call(node, lambda hello: refusal(Kind.NAME_TAKEN, [key], hello))
        assert (await node.health())["reason"].startswith("second_cluster: ")


@pytest.mark.parametrize("kind", [Kind.REMOVED, Kind.RECOVERED])
async def test_a_member_obeys_only_the_node_that_it_has_dialed_and_only_with_proof(tmp_path, kind):
    async with LocalCluster(tmp_path, count=2) as cluster:
        leader, other = await cluster.roles()
        node = cluster_of(leader)
        state, hello, name = node._store.state, node._member.hello(), other.name
        keys = derive_keys(state, kind, state.directory_id)
        valid = make_notice(kind, name, keys, hello)
        # What a removed node may have kept proves nothing about another directory.
        of_another = derive_keys(state, Kind.REMOVED, "dir-removed")
        other_kind = Kind.RECOVERED if kind is Kind.REMOVED else Kind.REMOVED
        for notice, dialed in (
            (make_notice(kind, name, [], hello), name),
            (make_notice(kind, name, [b"", *of_another], hello), name),
            (make_notice(kind, name, keys, node._member.hello()), name),
            (msgspec.structs.replace(valid, kind=other_kind), name),
            (valid, "elsewhere"),
        ):
            node._member.on_notice(notice, hello, dialed=dialed)
        node._member.on_caller_notice(valid, hello, cluster_of(other)._member.hello(), "127.0.0.1")
        await assert_serves(leader)

        await other.stop()
        commit = node._driver.status.raft.last_index
        waiting = asyncio.ensure_future(leader.ask(vtp.Set(b"k", b"2")))

        async def is_logged():
            return node._driver.status.raft.last_index > commit or waiting.done()

        await until(is_logged)
        node._member.on_notice(valid, hello, dialed=name)
        assert (await waiting).code in {"SRV-035", "SRV-037"}
        assert (await leader.ask(vtp.Get(b"k"))).code == "SRV-037"


async def test_a_node_is_not_stopped_by_its_own_answer_to_its_own_hello(tmp_path) -> None:
    async with LocalCluster(tmp_path, count=1) as cluster:
        (leader,) = await cluster.roles()
        node = cluster_of(leader)
        hello = node._member.hello()
        with pytest.raises(StreamError) as refused:
            node._member.authorize(hello, dialed=None, sent=node._member.hello())
        assert refused.value.notice.kind == Kind.COPIED
        for dialed in ("n1", "n2"):
            node._member.on_notice(refused.value.notice, hello, dialed=dialed)
        node._member.on_caller_notice(refused.value.notice, hello, hello, "127.0.0.1")
        await assert_serves(leader)


def test_the_newest_former_members_are_remembered_without_the_secret() -> None:
    own = NewNode(cluster_name="c", node_id="a", directory_id="dir-a", initial_members={"a": "h:1"})
    state = with_former_cluster(create_cluster(own, {"a": "dir-a"}))
    for number in range(FORMER_MEMBERS_MAX - 1):
        state = with_removals(state, [f"dir-{number}", "dir-a"])
    assert len(state.former_members) == FORMER_MEMBERS_MAX
    assert state.former_members[0].directory_id == ""
    state = with_removals(state, ["dir-last"])
    assert len(state.former_members) == FORMER_MEMBERS_MAX
    assert state.former_members[-1].directory_id == "dir-last"
    assert all(state.secret not in former.keys for former in state.former_members)
    assert ClusterState.decode(state.encode()) == state


@pytest.mark.medium
async def test_a_new_node_may_get_its_cluster_while_its_server_is_still_starting(
    tmp_path, monkeypatch
) -> None:
    cluster = LocalCluster(tmp_path, count=2)
    second = cluster.nodes[1]
    open_local_socket = server_module.open_local_socket

    async def open_late(services, *arguments, **options):
        async def has_cluster():
            return (second.settings.data_dir / "cluster-state.json").exists()

        if services.settings.node_id == second.name:
            await until(has_cluster)
        return await open_local_socket(services, *arguments, **options)

    monkeypatch.setattr(server_module, "open_local_socket", open_late)
    async with cluster:
        leader, _ = await cluster.roles()
        await assert_serves(leader)
