"""OK to CLUSTER JOIN or CLUSTER REMOVE means that the members are as the command asks."""

from __future__ import annotations

import asyncio
import json

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, LocalNode, lose_messages, until
from support.shortages import Shortage, ShortDirectory
from vaylix_node.internal.network.wire import AddLearner
from vaylix_replication import MemberKind

pytestmark = pytest.mark.medium


def member_of(node: LocalNode):
    return node.server.services.cluster._member


def kind_of(leader: LocalNode, name: str) -> MemberKind:
    return member_of(leader).driver.status.raft.configuration.find(name).kind


async def add_replica(cluster: LocalCluster, leader: LocalNode, name: str) -> str:
    upstream = f"127.0.0.1:{leader.settings.port}"
    replica = await cluster.add(name, replication_upstream=upstream)
    await replica.wait_for(ready="true")
    return replica.settings.replication_advertise_addr


async def test_the_commit_of_another_change_does_not_answer_the_join_of_a_replica(tmp_path):
    async with LocalCluster(tmp_path, 1) as cluster:
        (leader,) = await cluster.roles()
        address = await add_replica(cluster, leader, "r")
        membership, answer = member_of(leader).membership, asyncio.Future()
        membership.add_learner(AddLearner("other", "127.0.0.1:1", "its directory"))
        membership.join("r", address, answer.set_result)
        assert await answer is None
        assert kind_of(leader, "r") is not MemberKind.LEARNER


async def test_a_late_request_of_a_replica_does_not_undo_its_join(tmp_path):
    async with LocalCluster(tmp_path, 1) as cluster:
        (leader,) = await cluster.roles()
        address = await add_replica(cluster, leader, "r")
        await cluster.nodes[1].stop()
        member, answer = member_of(leader), asyncio.Future()
        member.membership.join("r", address, answer.set_result)
        assert await answer is None
        directory_id = member.driver.status.raft.configuration.find("r").identity
        member.membership.add_learner(AddLearner("r", address, directory_id))
        assert kind_of(leader, "r") is MemberKind.JOINING


async def test_a_leader_that_is_cut_off_does_not_confirm_that_a_node_is_no_member(
    tmp_path, monkeypatch
):
    async with LocalCluster(tmp_path) as cluster:
        leader, *_ = await cluster.roles()
        assert (await leader.ask(vtp.ClusterRemove("n4"))).code == "SRV-040"
        lose_messages(monkeypatch, leader, lambda _message: True)
        assert (await leader.ask(vtp.ClusterRemove("n4"))).code != "SRV-040"


async def test_concurrent_requests_that_change_nothing_do_not_block_each_other(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, *_ = await cluster.roles()
        clients = [await leader.connect() for _ in range(3)]
        replies = await asyncio.gather(*(each.ask(vtp.ClusterRemove("zz")) for each in clients))
        assert [reply.code for reply in replies] == ["SRV-040"] * 3


async def test_a_removal_reaches_the_state_file_after_a_shortage_of_descriptors(
    tmp_path, monkeypatch
):
    async def is_stored() -> bool:
        return len(json.loads(path.read_text())["members"]) == 2

    async with LocalCluster(tmp_path) as cluster:
        leader, _, gone = await cluster.roles()
        path = leader.settings.data_dir / "cluster-state.json"
        await gone.stop()
        directory = ShortDirectory(monkeypatch, leader.settings.data_dir)
        directory.shortage = shortage = Shortage()
        assert await leader.ask(vtp.ClusterRemove(gone.name)) == vtp.Ok()
        await leader.wait_for_line("cluster-state.json cannot be written")
        await until(lambda: has_rotated(leader))
        shortage.end()
        await until(is_stored)


async def has_rotated(node: LocalNode) -> bool:
    """Return whether the last change of the state that follows a removal is over."""
    return (await node.fields(vtp.ShowCluster()))["cluster_secret"] == "current"
