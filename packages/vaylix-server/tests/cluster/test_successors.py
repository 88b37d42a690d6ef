"""A leader hands over to a voter that can serve clients, if there is one."""

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages
from support.nodes import until
from support.remedies import send
from vaylix_node.internal.members.membership import Membership
from vaylix_replication.messages import TimeoutNow

pytestmark = pytest.mark.medium


async def hold_back(node, leader, command):
    """Send a command to a follower, and return when the leader knows of it and of no other."""
    assert await send(node, command) == vtp.Ok()
    driver = leader.server.services.cluster._driver
    await until(lambda: [n for n, said in driver.reports.items() if said.is_unready] == [node.name])


@pytest.mark.parametrize(
    ("command", "cause"),
    [("MAINTENANCE ON", "stop"), ("MAINTENANCE ON", "removal"), ("PAUSE REPLICATION", "stop")],
)
async def test_a_voter_that_serves_is_preferred(tmp_path, command, cause):
    async with LocalCluster(tmp_path) as cluster:
        leader, held, good = await cluster.roles()
        await hold_back(held, leader, command)
        # Of equally current nodes, the first one would get the leadership.
        assert held.name < good.name
        if cause == "stop":
            await leader.stop()
        else:
            assert await leader.ask(vtp.ClusterRemove(leader.name)) == vtp.Ok()
        await good.wait_for(role="leader", ready="true")
        assert f"{held.name} leads in term" not in held.output.getvalue()
        assert await good.ask(vtp.Set(b"k", b"1")) == vtp.Ok()


async def test_a_paused_voter_takes_over_if_the_other_is_down(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, down, paused = await cluster.roles()
        await hold_back(paused, leader, "PAUSE REPLICATION")
        await down.stop()
        # The paused node is no majority alone, so only a handover elects it.
        await leader.stop()
        assert f"{paused.name} leads in term" in paused.output.getvalue()


async def test_a_leader_that_removes_itself_repeats_a_transfer_that_fails(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path) as cluster:
        leader, held, successor = await cluster.roles()
        await hold_back(held, leader, "PAUSE REPLICATION")
        driver = leader.server.services.cluster._driver
        has_failed = False
        lose_messages(
            monkeypatch, successor, lambda each: isinstance(each, TimeoutNow) and not has_failed
        )
        leader.client.send(vtp.ClusterRemove(leader.name))
        await until(lambda: driver.status.raft.transferee is not None)
        await until(lambda: driver.status.raft.transferee is None)
        has_failed = True
        assert await leader.client.receive() == vtp.Ok()


async def test_a_leader_is_not_removed_after_its_successor_has_died(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path) as cluster:
        leader, *_ = await cluster.roles()
        requests = []
        monkeypatch.setattr(Membership, "handle_leave", lambda _, name: requests.append(name))
        monkeypatch.setattr(f"{Membership.__module__}.CHANGE_TIMEOUT_SECONDS", 600)
        operator = await leader.connect()
        operator.send(vtp.ClusterRemove(leader.name))
        await until(lambda: requests)
        successor, *rest = await cluster.roles()
        (other,) = set(rest) - {leader}
        await successor.stop()
        monkeypatch.undo()
        await other.wait_for_line(f"{successor.name} cannot be reached; bring that back")
        assert await other.ask(vtp.Set(b"k", b"1")) == vtp.Ok()

        # The former leader cannot know whether a successor has logged its removal.
        leader.server.services.cluster._member.membership._time_out()
        text = (await operator.receive()).message
        assert "the outcome is unknown: timed out" in text
        assert "not changed" not in text
        assert "leads now" not in text
