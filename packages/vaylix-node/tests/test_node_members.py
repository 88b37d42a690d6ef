"""Members are added and removed on any node; nodes that do not belong are told why."""

import asyncio
import shutil

import pytest
import trustme

from support.nodes import Cluster, until
from vaylix_node import NodeStoppedError, NotAppliedError, OutcomeUnknownError, Tls, _runtime
from vaylix_node.internal.members import membership


@pytest.mark.medium
async def test_a_follower_adds_a_node_which_gets_the_state_and_removes_the_leader(tmp_path):
    async with Cluster(tmp_path) as cluster:
        leader, follower, other = await cluster.start_all()
        await leader.propose(b"old")
        await cluster.compact(leader, follower, other)
        new = await cluster.start("n4")
        assert (new.leader, new.members) == (None, {})
        await follower.add_member("n4", cluster.network.addresses["n4"])
        assert follower.members == cluster.network.addresses
        await new.propose(b"new")
        await follower.remove_member(leader.node_id)
        assert set(follower.members) == {follower.node_id, other.node_id, "n4"}
        with pytest.raises(NodeStoppedError, match="was removed"):
            await leader.wait_stopped()
        await cluster.stop(leader.node_id)
        with pytest.raises(NodeStoppedError, match="was removed"):
            await cluster.start(leader.node_id)
        await cluster.stop("n4")
        await cluster.start("n4")
        assert await cluster.words() == [b"old", b"new"]


@pytest.mark.long
async def test_a_join_that_the_leader_has_logged_and_lost_is_unknown_and_can_be_repeated(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(membership, "CHANGE_TIMEOUT_SECONDS", 10.0)
    async with Cluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.start_all()
        await cluster.start("n4")
        ways = set()

        def is_held(source, target):
            ways.add(target)
            # From the handshake with the new node on, the leader reaches only that one.
            return "n4" in ways and (leader.node_id in (source, target)) != (
                "n4" in (source, target)
            )

        cluster.network.hold(is_held)
        adding = asyncio.create_task(leader.add_member("n4", cluster.network.addresses["n4"]))
        await until(lambda: "n4" in leader.members)
        await until(lambda: follower.leader not in {None, leader.node_id})
        cluster.network.heal(loses=True)
        with pytest.raises(OutcomeUnknownError):
            await adding
        await follower.add_member("n4", cluster.network.addresses["n4"], wait_for_vote=True)
        await cluster.nodes["n4"].propose(b"joined")
        assert await cluster.words() == [b"joined"]


@pytest.mark.long
async def test_a_running_voter_is_removed_only_when_the_new_member_votes(tmp_path, monkeypatch):
    async with Cluster(tmp_path, election_timeout_seconds=3600) as cluster:
        leader, old, other = await cluster.start_all()
        new = await cluster.start("n4")
        address = cluster.network.addresses["n4"]
        cluster.network.hold(lambda _source, target: target == "n4" and "n4" in leader.members)
        await leader.add_member("n4", address)
        assert (new.status.role, leader.status.voters) == ("joining", ("n1", "n2", "n3"))
        with monkeypatch.context() as patch:
            patch.setattr(membership, "CHANGE_TIMEOUT_SECONDS", 0.5)
            with pytest.raises(NotAppliedError, match="n4 does not vote yet; try again"):
                await other.remove_member(old.node_id)
        removal = asyncio.create_task(leader.remove_member(old.node_id))
        assert not (await asyncio.wait([removal], timeout=0.5))[0]
        cluster.network.heal()
        await removal
        await cluster.stop(other.node_id)
        assert await new.propose(b"") == 1


@pytest.mark.long
async def test_a_caller_can_wait_for_the_vote_and_remove_a_member_that_gets_none(tmp_path):
    async with Cluster(tmp_path, 1, election_timeout_seconds=1) as cluster:
        (leader,) = await cluster.start_all()
        await asyncio.gather(cluster.start("n2"), cluster.start("n3"))
        addresses = cluster.network.addresses
        cluster.network.hold(lambda source, _target: source == "n2")
        with pytest.raises(OutcomeUnknownError):
            await leader.add_member("n2", addresses["n2"], wait_for_vote=True, timeout_seconds=1)
        await until(lambda: cluster.nodes["n2"].status.leader)
        await leader.remove_member("n2")
        await leader.add_member("n3", addresses["n3"], wait_for_vote=True)
        assert leader.status.voters == ("n1", "n3")


@pytest.mark.medium
async def test_a_follower_and_a_leader_remove_themselves_but_the_last_member_stays(tmp_path):
    async with Cluster(tmp_path) as cluster:
        leader, follower, last = await cluster.start_all()
        await follower.remove_member(follower.node_id)
        await leader.remove_member(leader.node_id)
        with pytest.raises(NotAppliedError, match="last voter"):
            await last.remove_member(last.node_id)
        assert await last.propose(b"alone") == 1
        assert list(last.members) == [last.node_id]


@pytest.mark.medium
async def test_a_leader_hands_over_when_it_is_closed_and_the_last_node_waits_for_nobody(tmp_path):
    # No election timeout passes in this test.
    async with asyncio.timeout(100), Cluster(tmp_path, election_timeout_seconds=3600) as cluster:
        leader, follower, other = await cluster.start_all()
        await cluster.stop(leader.node_id)
        assert await follower.propose(b"") == 1
        for node in sorted((follower, other), key=lambda node: node.leader == node.node_id):
            await cluster.stop(node.node_id)


@pytest.mark.medium
async def test_a_wiped_node_is_refused_until_it_is_removed_and_added(tmp_path, caplog) -> None:
    caplog.set_level("INFO", "vaylix_node")
    async with Cluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.start_all()
        name = follower.node_id
        await leader.propose(b"kept")
        await cluster.stop(name)
        shutil.rmtree(tmp_path / name)
        wiped = await cluster.start(name)
        await until(lambda: any(f"{name}: " in m and "another data" in m for m in caplog.messages))
        with pytest.raises(NotAppliedError, match="must be removed from the cluster and added"):
            await wiped.propose(b"refused", timeout_seconds=0.01)
        with pytest.raises(NotAppliedError, match=rf"remove_member\('{name}'\), then add_member"):
            await wiped.propose(b"refused", timeout_seconds=0.01)
        await leader.remove_member(name)
        await leader.add_member(name, cluster.network.addresses[name])
        assert await cluster.words() == [b"kept"]


async def test_a_new_node_whose_peers_form_a_cluster_names_add_member(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        first = await cluster.start()
        await first.propose(b"kept")
        await cluster.network.add("n2")
        late = await cluster.start("n2", peers=dict(cluster.network.addresses))
        with pytest.raises(NotAppliedError, match="form a cluster already, call `add_member`"):
            await late.propose(b"refused", timeout_seconds=0.01)
        await first.add_member("n2", cluster.network.addresses["n2"])
        assert await cluster.words() == [b"kept"]


async def test_nodes_with_different_secrets_form_no_cluster_and_say_why(
    tmp_path, caplog, monkeypatch
) -> None:
    monkeypatch.setattr(_runtime, "START_TICKS", 1)
    async with Cluster(tmp_path, 2) as cluster:
        nodes = [
            await cluster.start("n2", secret="another secret than that"),
            await cluster.start(),
        ]
        await until(lambda: len({m[:2] for m in caplog.messages if "another secret" in m}) == 2)
        for node in nodes:
            with pytest.raises(NotAppliedError, match="another secret; give all nodes the same"):
                await node.propose(b"", timeout_seconds=0.01)
            with pytest.raises(NotAppliedError, match="another secret"):
                await node.remove_member("n2", timeout_seconds=0.01)


@pytest.mark.medium
async def test_nodes_with_tls_form_a_cluster_but_not_with_a_foreign_authority(tmp_path, caplog):
    caplog.set_level("INFO", "vaylix_node")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    trustme.CA().cert_pem.write_to_path(tmp_path / "foreign.pem")
    own = tmp_path / "own.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)
    tls = Tls(certificate=own, key=own, authority=tmp_path / "ca.pem")
    async with Cluster(tmp_path, 2, tls=tls) as cluster:
        await cluster.start("n2")
        await cluster.start(tls=Tls(certificate=own, key=own, authority=tmp_path / "foreign.pem"))
        await until(lambda: "an authority that `Tls.authority` names" in caplog.text)
        await cluster.stop()
        await (await cluster.start()).propose(b"confidential")
        assert await cluster.words() == [b"confidential"]
