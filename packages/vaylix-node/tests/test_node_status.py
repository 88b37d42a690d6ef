"""A node shows its view of the cluster, reports changes, and hands leadership over."""

import pytest

from support.nodes import Cluster, until
from vaylix_node import NotAppliedError, Role


@pytest.mark.medium
async def test_leadership_moves_on_request_and_watchers_see_it(tmp_path) -> None:
    async with Cluster(tmp_path, election_timeout_seconds=3600) as cluster:
        first, second, third = await cluster.start_all()
        changes = first.watch_status()
        before = await anext(changes)
        assert (before.role, before.leader, before.has_majority) == (Role.LEADER, "n1", True)
        assert before.voters == ("n1", "n2", "n3")
        with pytest.raises(NotAppliedError, match="n9 is not a voter"):
            await first.transfer_leadership("n9")
        with pytest.raises(NotAppliedError, match="on the leader n1, or on n3"):
            await second.transfer_leadership("n3")
        await second.transfer_leadership()
        assert first.status == before
        await first.transfer_leadership("n2")
        after = await anext(changes)
        assert (after.role, after.leader, after.lag) == (Role.FOLLOWER, "n2", {})
        assert after.term > before.term
        await third.transfer_leadership("n3")
        assert third.status.role is Role.LEADER
        await third.transfer_leadership()
        assert third.leader in {"n1", "n2"}
        await cluster.stop()
        assert [status.role async for status in changes] == [Role.STOPPED]


@pytest.mark.medium
async def test_a_leader_shows_the_lag_of_each_member(tmp_path) -> None:
    async with Cluster(tmp_path, election_timeout_seconds=3600) as cluster:
        leader, *_ = await cluster.start_all()
        await leader.propose(b"")
        await until(lambda: leader.status.lag == {"n2": 0, "n3": 0})
        await cluster.stop("n3")
        for _ in range(5):
            await leader.propose(b"")
        assert leader.status.lag == {"n2": 0, "n3": 5}


async def test_a_watcher_learns_that_the_majority_is_lost_and_back(tmp_path) -> None:
    async with Cluster(tmp_path, 2) as cluster:
        leader, _ = await cluster.start_all()
        cluster.network.isolate(leader.node_id)
        changes = leader.watch_status()
        while (status := await anext(changes)).has_majority:
            pass
        assert status.role is not Role.LEADER
        cluster.network.heal()
        while not (status := await anext(changes)).has_majority:
            pass
        assert status.leader is not None
