"""A driver that knows that the leader is down shortens the election, at the price of leases."""

from __future__ import annotations

import pytest

from support.solo_node import SoloNode
from vaylix_replication import Role
from vaylix_replication.errors import LeaderHeardError, SettingsError
from vaylix_replication.testing import LockstepGroup

ELECTION_TICKS_MIN = 30


def elected(seed: int) -> tuple[LockstepGroup, str, list[str]]:
    group = LockstepGroup(
        "abc",
        seed=seed,
        allows_leases=False,
        heartbeat_ticks=3,
        election_ticks_min=ELECTION_TICKS_MIN,
        election_ticks_max=60,
    )
    leader = group.elect().node_id
    return group, leader, [name for name in group.nodes if name != leader]


def follower_of_b() -> SoloNode:
    node = SoloNode([1], allows_leases=False)
    node.receive(node.heartbeat(sender="b", term=1))
    return node


def grants_vote(node: SoloNode) -> bool:
    ((_, reply),) = node.receive(node.vote(sender="c", term=2, last=(1, 1)))
    return reply.granted


@pytest.mark.parametrize("late_ticks", [0, 5])
@pytest.mark.parametrize("seed", range(20))
def test_a_successor_is_elected_before_any_election_timeout(seed: int, late_ticks: int) -> None:
    """Also after a split vote, and if the node with the longer log has asked too early."""
    group, leader, (first, second) = elected(seed)
    if late_ticks:
        group.cut.add(second)
        group.propose(b"only the first has this")
        group.settle()
    group.cut = {leader}
    group.nodes[first].raft.report_down(leader)
    group.tick(late_ticks)
    group.nodes[second].raft.report_down(leader)
    group.tick(ELECTION_TICKS_MIN - late_ticks - 4)
    assert group.leader.node_id != leader


def test_wrong_reports_of_one_follower_depose_no_leader() -> None:
    group, leader, (mistaken, _) = elected(seed=1)
    term = group.leader.raft.term
    for _ in range(100):
        group.nodes[mistaken].raft.report_down(leader)
        group.tick()
    assert (group.leader.node_id, group.leader.raft.term) == (leader, term)


def test_only_a_report_about_the_leader_frees_the_vote() -> None:
    node = follower_of_b()
    node.raft.report_down("c")
    assert not grants_vote(node)
    node.raft.report_down("b")
    assert node.raft.leader_id is None
    assert grants_vote(node)


def test_a_leader_that_is_heard_again_has_the_whole_timeout() -> None:
    node = follower_of_b()
    node.raft.report_down("b")
    node.receive(node.heartbeat(sender="b", term=1))
    node.tick(10)
    assert (node.role(), node.raft.leader_id) == (Role.FOLLOWER, "b")
    assert not grants_vote(node)


def test_reports_and_leases_exclude_each_other() -> None:
    with pytest.raises(SettingsError, match="allows_leases=False"):
        SoloNode([1]).raft.report_down("b")
    with pytest.raises(SettingsError, match="allows_leases=True"):
        follower_of_b().raft.tick(lease_deadline=1)


def test_without_leases_a_new_group_elects_at_once_and_a_restarted_node_waits() -> None:
    group = LockstepGroup("abc", allows_leases=False)
    group.nodes["b"].raft.campaign()
    group.settle()
    assert group.leader.node_id == "b"
    with pytest.raises(LeaderHeardError):
        SoloNode([1], allows_leases=False).raft.campaign()


@pytest.mark.parametrize(("voters", "leads"), [("a", True), ("ab", False), ("b", False)])
def test_only_a_sole_voter_without_leases_skips_its_timeout(voters: str, leads: bool) -> None:
    node = SoloNode([1], voters=voters, allows_leases=False)
    for _ in range(2):
        node.raft.campaign_alone()
        node.run()
        assert (node.role(), node.raft.term) == ((Role.LEADER, 2) if leads else (Role.FOLLOWER, 1))
    with pytest.raises(SettingsError, match="allows_leases=False"):
        SoloNode([1], voters=voters).raft.campaign_alone()
