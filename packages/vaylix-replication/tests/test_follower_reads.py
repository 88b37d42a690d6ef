"""A follower's read index request that needs no round, since it completes a majority itself."""

from __future__ import annotations

import msgspec
import pytest

from support.solo_node import GROUP, SoloNode
from vaylix_replication import JoinAsLearner, Leave
from vaylix_replication.messages import ReadIndex, ReadIndexReply
from vaylix_replication.testing.simulation.cluster import simulate
from vaylix_replication.testing.simulation.options import SimulationOptions


def leader_of(voters: str, *, allows_leases: bool = False) -> SoloNode:
    node = SoloNode(voters=voters, allows_leases=allows_leases)
    node.lead()
    for peer in voters[1:]:
        node.acknowledge(peer, 1)
    return node


def is_granted_at_once(node: SoloNode, sender: str) -> bool:
    sent = node.receive(ReadIndex(cluster_id=GROUP, sender=sender, term=node.raft.term, question=7))
    return any(isinstance(message, ReadIndexReply) and message.granted for _, message in sent)


@pytest.mark.parametrize(("voters", "expected"), [("ab", True), ("abc", True), ("abcd", False)])
def test_a_request_needs_a_round_unless_the_two_nodes_are_a_majority(voters, expected) -> None:
    assert is_granted_at_once(leader_of(voters), "b") is expected


def test_a_learner_and_a_leader_that_is_being_removed_do_not_count() -> None:
    node = leader_of("abc")
    node.raft.propose_membership(JoinAsLearner("d", ""))
    assert not is_granted_at_once(node, "d")
    node = leader_of("abc")
    node.raft.propose_membership(Leave("a"))
    assert not is_granted_at_once(node, "b")


def test_a_leader_with_leases_or_without_a_commit_of_its_term_grants_nothing_at_once() -> None:
    assert not is_granted_at_once(leader_of("abc", allows_leases=True), "b")
    node = SoloNode([1], allows_leases=False)
    node.lead()
    assert not is_granted_at_once(node, "b")


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(20))
def test_no_promise_is_broken_by_faults_among_three_voters_without_leases(seed: int) -> None:
    options = msgspec.structs.replace(
        SimulationOptions.draw(seed), voters=3, lease=False, report_down_interval_ms=400
    )
    assert simulate(options).answered_count > 0
