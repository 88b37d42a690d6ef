"""Members that have lost what they acknowledged, and a node that abstains from elections."""

from __future__ import annotations

import msgspec
import pytest

from support.solo_node import SoloNode
from vaylix_replication import HardState, Role
from vaylix_replication.errors import CorruptionError, DivergedPeerError, RefusedError
from vaylix_replication.messages import Append, AppendReply, VoteReply


def leader_of_four_entries() -> SoloNode:
    """Return a leader whose whole log `b` has acknowledged."""
    node = SoloNode([1, 1, 1])
    node.lead()
    node.acknowledge("b", 4)
    node.tick()
    return node


def peer_b(node: SoloNode):
    return next(peer for peer in node.raft.status().peers if peer.node_id == "b")


def test_a_rejection_that_an_acknowledgement_has_overtaken_is_no_loss() -> None:
    node = leader_of_four_entries()
    assert node.receive(node.append_reply("b", 3, hint=(1, 1))) == []
    assert (peer_b(node).match, peer_b(node).lost_index) == (4, 0)


@pytest.mark.parametrize("index", [4, 5])
def test_a_later_rejection_of_acknowledged_entries_makes_the_leader_send_them_again(index) -> None:
    node = leader_of_four_entries()
    node.propose()
    rejection = msgspec.structs.replace(node.append_reply("b", index, hint=(1, 1)), round=1)
    ((_, append),) = node.receive(rejection)
    assert (append.prev_index, len(append.batches)) == (1, 4)
    assert (peer_b(node).match, peer_b(node).lost_index, node.raft.commit) == (0, 4, 4)


def test_a_follower_rejects_a_heartbeat_that_names_an_entry_which_it_has_lost() -> None:
    node = SoloNode([1])
    node.receive(node.heartbeat(commit=(3, 1)))
    (reply,) = node.of_kind(AppendReply)
    assert (reply.accepted, reply.index, reply.hint_index) == (False, 3, 1)
    assert node.raft.status().lost_index == 3


def test_a_silent_member_gets_an_append_since_it_may_have_forgotten_its_leader() -> None:
    node = leader_of_four_entries()
    node.sent.clear()
    for _ in range(node.settings.election_ticks_max):
        node.acknowledge("c", 4)
        node.tick()
    assert {name for name, message in node.sent if isinstance(message, Append)} == {"b"}


def test_a_member_that_has_committed_more_than_its_leader_is_shown_the_difference() -> None:
    leader = SoloNode([1])
    leader.lead()
    member = SoloNode([1] * 5, node_id="b", hard_state=HardState(term=1, commit=5))
    member.raft.compact(5)
    ((_, reply),) = member.receive(leader.of_kind(Append)[0])
    with pytest.raises(DivergedPeerError, match="b acknowledges more"):
        leader.receive(reply)
    leader.sent.clear()
    leader.tick()
    assert leader.raft.commit == 0
    with pytest.raises(CorruptionError):
        member.receive(next(message for name, message in leader.sent if name == "b"))


def test_a_node_that_abstains_votes_and_starts_no_election() -> None:
    node = SoloNode([1])
    node.raft.abstain(abstains=True)
    node.tick(3 * node.settings.election_ticks_max)
    with pytest.raises(RefusedError):
        node.raft.campaign()
    node.receive(node.heartbeat())
    node.receive(node.timeout_now())
    assert node.role() is Role.FOLLOWER
    node.receive(node.vote(sender="c", term=2, last=(1, 1), forced=True))
    assert [reply.granted for reply in node.of_kind(VoteReply)] == [True]
    node.raft.abstain(abstains=False)
    node.time_out()
