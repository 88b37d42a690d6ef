"""Steps of the tests in which one database follows another at the store of a `Site`."""

from __future__ import annotations

from dataclasses import replace

import vaylix_protocol as vtp
from support.backup_site import find_files, lines_in
from support.local_cluster import LocalCluster, until
from vaylix_node.internal.members.state import read_state
from vaylix_storage import RealVfs


def cluster_of_one(site, name: str) -> LocalCluster:
    """Return a cluster whose first node has the directory of `site.server(name)`."""
    quick = {"replication_election_timeout_min_ms": 200, "replication_election_timeout_max_ms": 300}
    cluster = LocalCluster(site.path / name, 1, **site.settings, **quick)
    (node,) = cluster.nodes
    directory = site.path / name / "data"
    node.settings = replace(node.settings, data_dir=directory)
    if (state := read_state(directory, RealVfs())) is not None:
        address = state.own_member.advertise_addr
        port = int(address.rpartition(":")[2])
        node.settings = replace(node.settings, port=port, cluster_peers=f"n1@{address}")
    return cluster


def chains(site) -> set:
    return {path.parent for path in find_files(site.store, "*/*/*.log")}


async def write(site, cluster, value: bytes) -> None:
    """Store a value once all nodes have begun their chains, and wait for their uploads."""
    nodes = await cluster.roles()
    clock = nodes[0].server.services.write_path.read_time_ms
    await site.uploaded(clock(), len(nodes))
    assert await nodes[0].ask(vtp.Set(b"k", value)) == vtp.Ok()
    await site.uploaded(clock(), len(nodes))


async def pruned(site, folders) -> None:
    async def are_gone() -> bool:
        return not folders & chains(site)

    assert folders
    await until(are_gone)


async def assert_taken(site, value: bytes) -> None:
    verified = site.tool("verify")
    assert verified.exit_code == 0, verified.output
    assert await site.restored_value() == value


async def assert_asks(site, *values: bytes) -> None:
    """Check that `verify` passes, and that a restore offers a line for each of these values."""
    verified = site.tool("verify")
    assert (verified.exit_code, "needs --database" in verified.stderr) == (0, True), verified.output
    lines = lines_in(site.restore())
    assert {await site.restored_value(*line) for line in lines} == set(values)


async def replace_first_node(site, cluster) -> None:
    """Let a second node take over, and wait until it has pruned the chains of the first."""
    (first,) = await cluster.roles()
    first_chains = {path for path in chains(site) if path.parent.name.startswith("cluster-")}
    second = await cluster.add("n2", backup_window_seconds=1)
    address = second.settings.replication_advertise_addr
    assert await first.ask(vtp.ClusterJoin("n2", address)) == vtp.Ok()

    async def is_voter() -> bool:
        return (await first.fields(vtp.ShowCluster())).get("member.n2.voter") == "true"

    await until(is_voter)
    await write(site, cluster, b"both")
    assert await first.ask(vtp.ClusterRemove("n1")) == vtp.Ok()
    await first.stop()
    await write(site, cluster, b"new")
    await pruned(site, first_chains)
