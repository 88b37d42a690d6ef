"""A driver that learns of a commit from the leader spares its follower the next heartbeat."""

from __future__ import annotations

from support.solo_node import SoloNode, make_batches


def test_a_follower_commits_a_reported_entry_only_if_it_has_that_entry() -> None:
    follower = SoloNode([1, 1, 1])
    follower.raft.report_committed(3, 2)
    assert follower.raft.status().commit == 0
    follower.raft.report_committed(2, 1)
    assert follower.raft.status().commit == 2


def test_an_entry_that_is_reported_before_it_arrives_is_committed_on_arrival() -> None:
    follower = SoloNode([1])
    follower.raft.report_committed(2, 1)
    assert follower.raft.status().commit == 0
    follower.receive(follower.append(*make_batches([1], first_index=2), term=1))
    assert follower.raft.status().commit == 2
