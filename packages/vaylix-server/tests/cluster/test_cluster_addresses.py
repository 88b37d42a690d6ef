"""Where members are: addresses that change, CLUSTER JOIN, and what the flags imply."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.local_cluster import QUICK, LocalCluster, LocalNode, until
from vaylix_node.internal.members import joins, membership
from vaylix_node.internal.members.addresses import Addresses
from vaylix_node.internal.network.probe import Probe
from vaylix_node.internal.system.addresses import may_reach
from vaylix_server.errors import SettingsError
from vaylix_server.settings import Settings
from vaylix_server.testing import free_ports


def address_of(node: LocalNode) -> str:
    return f"127.0.0.1:{node.settings.port}"


async def logged(node: LocalNode, field: str = "advertise_addr") -> dict[str, str]:
    """Return a field of each member."""
    found = await node.fields(vtp.ShowCluster())
    return {key.split(".")[1]: found[key] for key in found if key.endswith(f".{field}")}


async def wait_until_logged(nodes: list[LocalNode]) -> None:
    async def is_logged() -> bool:
        present = {node.name: address_of(node) for node in nodes}
        return all([await logged(node) == present for node in nodes])

    await until(is_logged)


async def add_node(cluster: LocalCluster, name: str, **settings) -> LocalNode:
    """Start a node that has neither peers nor an advertised address in its flags."""
    directory = cluster.nodes[0].settings.data_dir.with_name(name)
    own = {"node_id": name, "port": free_ports(1)[0], "data_dir": directory}
    node = LocalNode(replace(QUICK, replication_role="follower", **own, **settings), ())
    cluster.nodes.append(node)
    await node.start()
    return node


async def move(nodes: list[LocalNode], ports: list[int]) -> None:
    """Stop nodes, and give them other ports and flags that say so."""
    for node in nodes:
        await node.stop()
    peers = ",".join(
        f"{node.name}@127.0.0.1:{port}" for node, port in zip(nodes, ports, strict=True)
    )
    for node, port in zip(nodes, ports, strict=True):
        node.settings = replace(node.settings, port=port, cluster_peers=peers)


@pytest.mark.medium
@pytest.mark.parametrize("count", [1, 3])
async def test_a_cluster_that_moves_comes_back_and_logs_its_addresses(tmp_path, count) -> None:
    async with LocalCluster(tmp_path, count) as cluster:
        leader, *_ = await cluster.roles()
        assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        # Two of three even get the old address of another.
        ports = [node.settings.port for node in cluster.nodes[1:]] + free_ports(1)
        await move(cluster.nodes, ports)
        for node in cluster.nodes:
            await node.start()
        await wait_until_logged(cluster.nodes)
        leader, *_ = await cluster.roles()
        assert await leader.ask(vtp.Get(b"k")) == vtp.Value(b"v")
        assert "the flags have n1 at" in leader.output.getvalue()


@pytest.mark.medium
async def test_a_read_replica_moves_with_its_cluster_and_gets_no_vote(tmp_path) -> None:
    async with LocalCluster(tmp_path, 1) as cluster:
        (leader,) = await cluster.roles()
        replica = await add_node(cluster, "r", replication_upstream=address_of(leader))
        await wait_until_logged(cluster.nodes)
        await replica.stop()
        ports = free_ports(2)
        await move([leader], ports[:1])
        replica.settings = replace(
            replica.settings, port=ports[1], replication_upstream=address_of(leader)
        )
        await leader.start()
        await replica.start()
        await wait_until_logged(cluster.nodes)
        assert await logged(leader, "voter") == {"n1": "true", "r": "false"}


@pytest.mark.medium
async def test_a_replica_that_was_reached_early_learns_where_its_leader_has_moved(
    tmp_path, monkeypatch
) -> None:
    """Its upstream is a follower, and the first hello of the leader has the old address."""
    async with LocalCluster(tmp_path) as cluster:
        voters = await cluster.roles()
        replica = await add_node(cluster, "r", replication_upstream=address_of(voters[0]))
        await wait_until_logged(cluster.nodes)
        await replica.stop()
        *ports, replica_port = free_ports(4)
        await move(voters, ports)
        with monkeypatch.context() as patches:
            patches.setattr(Addresses, "handle_moved", lambda *_: None)
            for node in voters:
                await node.start()
            leader, follower, _ = await cluster.roles()
            own = {"port": replica_port, "replication_upstream": address_of(follower)}
            replica.settings = replace(replica.settings, **own)
            await replica.start()
            await replica.wait_for_line(f"{leader.name} leads in term")
        await wait_until_logged(cluster.nodes)


@pytest.mark.medium
async def test_outdated_flags_do_not_undo_an_address_of_cluster_join(tmp_path) -> None:
    """Both addresses lead to the member, so its link may find it by either after a restart."""
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        alias = f"127.0.0.1:0{follower.settings.port}"
        assert await leader.ask(vtp.ClusterJoin(follower.name, alias)) == vtp.Ok()
        peers = leader.server.services.cluster._peers
        dial, refusals = peers.dial, [ConnectionRefusedError(), ConnectionRefusedError()]

        async def dial_too_early(address, make_protocol):
            # A refused probe would rightly mean that the member has moved.
            if address == alias and refusals and not isinstance(make_protocol(), Probe):
                raise refusals.pop()
            await dial(address, make_protocol)

        async def is_back_at_alias() -> bool:
            return not refusals and peers.connected_address(follower.name) == alias

        async def is_linked_at_alias() -> bool:
            return all(link.connected_address == alias for link in peers._links[follower.name])

        await until(is_linked_at_alias)
        peers.dial = dial_too_early
        peers.restart(follower.name)
        await until(is_back_at_alias)
        assert (await logged(leader))[follower.name] == alias


@pytest.fixture
def impatient(monkeypatch) -> None:
    monkeypatch.setattr(joins, "ANSWER_TIMEOUT_SECONDS", 0)


async def refusal(leader: LocalNode, name: str, address: str) -> str:
    before = await logged(leader)
    reply = await leader.ask(vtp.ClusterJoin(name, address))
    assert isinstance(reply, vtp.ErrorReply), (name, address)
    assert reply.code == "SRV-030"
    assert await logged(leader) == before
    return reply.message


@pytest.mark.medium
@pytest.mark.usefixtures("impatient")
async def test_cluster_join_refuses_an_address_where_the_node_is_not(tmp_path, monkeypatch) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, first, second = await cluster.roles()
        nowhere = f"127.0.0.1:{free_ports(1)[0]}"
        for name in (first.name, "new"):
            for address in ("a..b:1", "127.0.0.1:70000", "127.0.0.1", "vaylix://h:1"):
                assert "of the form host:port" in await refusal(leader, name, address)
        assert "a name of 1 to 255 bytes" in await refusal(leader, "n" * 256, nowhere)
        for node in (first, leader):
            assert f"start {node.name} there first" in await refusal(leader, node.name, nowhere)
            assert f"{second.name} answers" in await refusal(leader, node.name, address_of(second))
        assert f"{leader.name} answers" in await refusal(leader, first.name, address_of(leader))

        await first.stop()
        shutil.rmtree(first.settings.data_dir)
        await first.start()
        assert "another data directory" in await refusal(leader, first.name, address_of(first))
        # It refuses the leader's hello, and does not send its own.
        await first.stop()
        first.settings = replace(first.settings, replication_group_id="another")
        await first.start()
        assert "refused by the other node" in await refusal(leader, first.name, address_of(first))

        # The flags have this name at an address where it answers; that must not count.
        assert await leader.ask(vtp.ClusterRemove(first.name)) == vtp.Ok()
        monkeypatch.setattr(membership, "CHANGE_TIMEOUT_SECONDS", 0.3)
        assert f"was not found at {nowhere}" in await refusal(leader, first.name, nowhere)
        assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()


@pytest.mark.medium
@pytest.mark.usefixtures("impatient")
async def test_cluster_join_moves_members_and_may_be_repeated(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        for node in cluster.nodes:
            assert await leader.ask(vtp.ClusterJoin(node.name, address_of(node))) == vtp.Ok()
        await follower.stop()
        assert await leader.ask(vtp.ClusterJoin(follower.name, address_of(follower))) == vtp.Ok()
        follower.settings = replace(follower.settings, port=free_ports(1)[0])
        await follower.start()
        assert await leader.ask(vtp.ClusterJoin(follower.name, address_of(follower))) == vtp.Ok()
        await wait_until_logged(cluster.nodes)
        alias = f"127.0.0.1:0{leader.settings.port}"
        assert await leader.ask(vtp.ClusterJoin(leader.name, alias)) == vtp.Ok()
        assert (await logged(leader))[leader.name] == alias


@pytest.mark.medium
async def test_cluster_join_waits_for_a_member_that_starts_and_checks_one_at_a_time(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(joins, "ANSWER_TIMEOUT_SECONDS", 60)
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, other = await cluster.roles()
        await follower.stop()
        follower.settings = replace(follower.settings, port=free_ports(1)[0])
        operator = await leader.connect()
        operator.send(vtp.ClusterJoin(follower.name, address_of(follower)))
        await leader.health()
        assert "try again" in await refusal(leader, other.name, address_of(other))
        await follower.start()
        assert await operator.receive() == vtp.Ok()


@pytest.mark.medium
async def test_promote_on_a_read_replica_names_a_way_that_works(tmp_path) -> None:
    async with LocalCluster(tmp_path, 1) as cluster:
        (leader,) = await cluster.roles()
        replica = await add_node(cluster, "r", replication_upstream=address_of(leader))
        await wait_until_logged(cluster.nodes)
        reply = await replica.ask(vtp.PromoteFollower())
        assert reply.code == "SRV-038"
        assert f"CLUSTER JOIN r {address_of(replica)}" in reply.message
        assert "vaylix cluster recover" in reply.message
        assert await leader.ask(vtp.ClusterJoin("r", address_of(replica))) == vtp.Ok()

        async def is_promoted() -> bool:
            return await replica.ask(vtp.PromoteFollower()) == vtp.Ok()

        await until(is_promoted)


@pytest.mark.medium
@pytest.mark.parametrize("preferred", [0, 2])
async def test_the_node_started_as_leader_wins_the_first_term(tmp_path, preferred) -> None:
    """On loopback the default credentials suffice. No election timeout passes in this test."""
    cluster = LocalCluster(
        tmp_path,
        password="vaylix",
        replication_election_timeout_min_ms=500_000,
        replication_election_timeout_max_ms=600_000,
    )
    node = cluster.nodes[preferred]
    node.settings = replace(node.settings, replication_role="leader")
    async with cluster:
        leader, *_ = await cluster.roles()
        term = (await leader.fields(vtp.ShowCluster()))["current_term"]
        # Otherwise it tries to hand over to nodes that are stopping, for an election timeout.
        leader.server.services.cluster._driver.stop()
    assert (leader, term) == (node, "1")
    assert "can join the cluster and read all data" in node.output.getvalue()


LOOPBACK = "a@127.0.0.1:1,b@localhost:2,c@[::1]:3"


@pytest.mark.parametrize(
    "exposed",
    [
        {"bind": "0.0.0.0"},
        {"bind": "127.0.0.1,10.0.0.1"},
        {"cluster_peers": LOOPBACK + ",d@10.0.0.4:4"},
        {"cluster_peers": LOOPBACK + ",d@localhost.example:4"},
        {"replication_advertise_addr": "10.0.0.1:1"},
        {
            "cluster_peers": "",
            "replication_role": "follower",
            "replication_upstream": "10.0.0.2:2",
            "replication_advertise_addr": "127.0.0.1:1",
        },
    ],
)
def test_the_default_credentials_are_for_clusters_on_loopback_only(exposed) -> None:
    settings = Settings(node_id="a", cluster_peers=LOOPBACK)
    with pytest.raises(SettingsError, match="cannot use the default credentials"):
        replace(settings, **exposed)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, "127.0.0.1:7"),
        ({"bind": "10.0.0.1"}, "10.0.0.1:7"),
        ({"bind": "fd00::1"}, "[fd00::1]:7"),
        ({"bind": "a.example", "cluster_peers": "b@b.example:1"}, "a.example:7"),
        ({"cluster_peers": "a@a.example:1"}, "a.example:1"),
        ({"replication_advertise_addr": "a.example:2"}, "a.example:2"),
        ({"bind": "0.0.0.0"}, None),
        ({"bind": "::"}, None),
        ({"bind": "10.0.0.1,10.0.0.2"}, None),
        ({"port": 0}, None),
        ({"cluster_peers": "b@b.example:1"}, None),
    ],
)
def test_bind_and_port_are_advertised_if_they_name_one_usable_address(given, expected) -> None:
    flags = {"node_id": "a", "replication_role": "leader", "password": "p", "port": 7} | given
    if expected is None:
        with pytest.raises(SettingsError, match="--replication-advertise-addr"):
            Settings(**flags)
    else:
        assert Settings(**flags).initial_members["a"] == expected


@pytest.mark.parametrize(
    ("advertised", "bound", "is_reached"),
    [
        ("10.0.0.1:9173", "10.0.0.1:9173", True),
        ("10.0.0.1:9173", "127.0.0.1:9173", False),
        ("10.0.0.1:9173", "10.0.0.1:9174", False),
        ("10.0.0.1:9173", "0.0.0.0:9173", True),
        ("10.0.0.1:9173", "[::]:9173", True),
        ("[fd00::1]:9173", "[fd00:0::1]:9173", True),
        ("[fd00::1]:9173", "0.0.0.0:9173", False),
        ("db1.example:9173", "0.0.0.0:9173", True),
        ("db1.example:9173", "10.0.0.1:9173", True),
        ("db1.example:9173", "127.0.0.1:9173", False),
        ("localhost:9173", "127.0.0.1:9173", True),
        ("localhost:9173", "10.0.0.1:9173", False),
    ],
)
def test_an_advertised_address_is_compared_with_a_listener(advertised, bound, is_reached) -> None:
    assert may_reach(advertised, bound) == is_reached


@pytest.mark.medium
async def test_a_node_warns_if_it_does_not_listen_where_the_flags_or_the_log_say(tmp_path) -> None:
    (port,) = free_ports(1)
    address = f"127.0.0.11:{port}"
    first = replace(QUICK, node_id="a", replication_role="leader", port=port, data_dir=tmp_path)
    warnings = []
    for flags in (
        {"replication_advertise_addr": address},
        {"replication_advertise_addr": address, "bind": "127.0.0.1,127.0.0.11"},
        {"replication_role": "standalone"},
    ):
        node = LocalNode(replace(first, **flags), ())
        await node.start()
        await node.wait_for(ready="true")
        await node.stop()
        warnings.append(re.findall(r"WARN.* advertises (\S+),.* with (.*)", node.output.getvalue()))
    warning = (address, f"--bind 127.0.0.11 --port {port}")
    assert warnings == [[warning], [], [warning]]
