"""What SHOW CLUSTER says of the members, on any node."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from importlib.metadata import version

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages, until
from support.processes import eventually
from vaylix_replication.messages import Append, TimeoutNow
from vaylix_server.testing import ClusterProcesses

LAST_SPARE = "the next failure of a voter stops writes"


async def view(node, states=None, **expected) -> dict[str, str]:
    """Return SHOW CLUSTER once it has these states of nodes, and these fields."""
    expected |= {f"member.{each.name}.state": state for each, state in (states or {}).items()}

    async def matching():
        fields = await node.fields(vtp.ShowCluster())
        return expected.items() <= fields.items() and fields

    return await until(matching)


@pytest.mark.medium
async def test_leader_and_follower_tell_a_dead_voter_from_a_living_one(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, other, dead = await cluster.roles()
        await view(other, failure_tolerance="1", warning="none")
        await dead.stop()
        for node in (leader, other):
            states = {leader: "ok", other: "ok", dead: "unreachable"}
            fields = await view(node, states, failure_tolerance="0", warning=LAST_SPARE)
            assert fields["seen_by"] == fields["leader_node_id"]
            assert fields[f"member.{other.name}.reachable"] == "true"
            assert fields[f"member.{dead.name}.reachable"] == "false"
            assert fields[f"member.{dead.name}.version"] == version("vaylix-server")
            assert fields[f"member.{dead.name}.last_contact_ms"].isdecimal()
        await dead.start()
        await view(other, {dead: "ok"}, failure_tolerance="1", warning="none")


@pytest.mark.medium
async def test_an_emptied_member_is_told_from_a_dead_one_until_it_has_joined_again(
    tmp_path,
) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, other, wiped = await cluster.roles()
        name, address = wiped.name, f"127.0.0.1:{wiped.settings.port}"
        await wiped.stop()
        shutil.rmtree(wiped.settings.data_dir)
        await wiped.start()
        for node in (leader, other):
            fields = await view(node, {wiped: "emptied"}, failure_tolerance="0")
            assert fields[f"member.{name}.reachable"] == "false"
            assert f"CLUSTER REMOVE {name}, then CLUSTER JOIN {name} {address}" in fields["warning"]
        await wiped.wait_for_line("is known with another data directory")
        health = await wiped.health()
        assert health["reason"] == "awaiting_leader"
        assert f"CLUSTER REMOVE {name}" in health["emptied"]
        await wiped.stop()
        await view(leader, {wiped: "unreachable"}, warning=LAST_SPARE)
        await wiped.start()
        await view(leader, {wiped: "emptied"})
        assert await leader.ask(vtp.ClusterRemove(name)) == vtp.Ok()
        assert await leader.ask(vtp.ClusterJoin(name, address)) == vtp.Ok()
        await view(other, {wiped: "ok"}, warning="none")
        await wiped.wait_for(status="ready")
        assert "emptied" not in await wiped.health()


@pytest.mark.medium
async def test_a_dead_member_stays_unreachable_under_a_new_leader_and_without_one(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        dead, *_ = await cluster.roles()
        await dead.stop()
        leader, other = await cluster.roles()
        await view(other, {dead: "unreachable"})
        assert await other.ask(vtp.PromoteFollower()) == vtp.Ok()
        fields = await view(other)
        assert fields[f"member.{dead.name}.reachable"] == "false"
        assert fields[f"member.{dead.name}.lag_entries"] == "unknown"
        await leader.stop()
        states = {dead: "unreachable", leader: "unreachable", other: "reachable"}
        fields = await view(other, states, seen_by=other.name, failure_tolerance="unknown")
        assert fields["warning"].startswith("no leader: this node reaches 1 of 3 voters")


@pytest.mark.long
async def test_a_voter_with_open_connections_is_no_spare_unless_it_replicates(
    tmp_path, monkeypatch
) -> None:
    async with LocalCluster(tmp_path, replication_ack_timeout_ms=2000) as cluster:
        leader, other, stuck = await cluster.roles()
        await view(leader, failure_tolerance="1")
        lose_messages(monkeypatch, stuck, lambda message: isinstance(message, Append))
        await leader.ask(vtp.Set(b"k", b"v"))
        fields = await view(other, {stuck: "behind"}, warning=LAST_SPARE)
        assert fields[f"member.{stuck.name}.lag_entries"] != "0"
        lose_messages(monkeypatch, stuck, lambda _: True)
        await view(other, {stuck: "stalled"}, warning=LAST_SPARE)
        monkeypatch.undo()


@pytest.mark.medium
@pytest.mark.parametrize(("mode", "tolerance"), [("local", "1"), ("all", "0")])
async def test_the_tolerance_follows_the_ack_mode(tmp_path, mode, tolerance) -> None:
    async with LocalCluster(tmp_path, write_ack_mode=mode) as cluster:
        leader, other, dead = await cluster.roles()
        fields = await view(other, dict.fromkeys(cluster.nodes, "ok"))
        assert fields["failure_tolerance"] == tolerance
        await dead.stop()
        stopped = f"writes are stopped: they wait for {dead.name}"
        await view(leader, warning=stopped if mode == "all" else LAST_SPARE)


async def test_a_follower_shows_that_the_maintenance_of_the_leader_stops_writes(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, other, _ = await cluster.roles()
        assert await leader.ask(vtp.MaintenanceOn()) == vtp.Ok()
        await view(other, warning="writes are stopped: the leader is in maintenance")
        assert await other.ask(vtp.PromoteFollower()) == vtp.Ok()
        await view(leader, seen_by=other.name, warning="none")
        assert await other.ask(vtp.Set(b"k", b"v")) == vtp.Ok()


@pytest.mark.medium
async def test_a_read_replica_shows_no_leader_once_its_leader_has_stepped_down(tmp_path) -> None:
    async with LocalCluster(tmp_path, 2) as cluster:
        leader, other = await cluster.roles()
        replica = await cluster.add("r", replication_upstream=f"127.0.0.1:{leader.settings.port}")
        await view(replica, seen_by=leader.name)
        await other.stop()
        warning = "no leader: this node reaches 1 of 2 voters; an election needs 2"
        await view(replica, {leader: "reachable"}, warning=warning)


@pytest.mark.long
def test_a_frozen_voter_is_unreachable_although_its_connections_stay_open(tmp_path) -> None:
    with ClusterProcesses(tmp_path) as cluster:
        other, frozen = set(cluster.nodes) - {cluster.wait_for_leader()}
        with cluster.admin(other) as client:

            def state() -> bytes | None:
                return dict(client.ask(vtp.ShowCluster()).pairs).get(
                    f"member.{frozen}.state".encode()
                )

            eventually(lambda: state() == b"ok")
            os.kill(cluster.nodes[frozen].pid, signal.SIGSTOP)
            try:
                eventually(lambda: state() == b"unreachable")
            finally:
                os.kill(cluster.nodes[frozen].pid, signal.SIGCONT)
            eventually(lambda: state() == b"ok")


@pytest.mark.medium
async def test_a_second_promotion_is_told_of_the_first(tmp_path, monkeypatch) -> None:
    async with LocalCluster(tmp_path) as cluster:
        _, follower, _ = await cluster.roles()
        # The leader's call to begin an election is lost, so the promotion that came first waits.
        lose_messages(monkeypatch, follower, lambda message: isinstance(message, TimeoutNow))
        clients = [await follower.connect() for _ in range(2)]
        replies = await asyncio.gather(*(each.ask(vtp.PromoteFollower()) for each in clients))
        told = "another promotion of this node is under way; SHOW CLUSTER shows its outcome"
        assert replies.count(vtp.error_reply(vtp.ErrorCode.PROMOTION_DENIED, detail=told)) == 1
