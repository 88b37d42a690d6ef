"""A bootstrap that is interrupted leaves one cluster, in which any majority goes on."""

import shutil

import pytest

from support.nodes import Cluster, lose_state, until
from vaylix_node import NotAppliedError
from vaylix_node.internal.member import Member


async def start_without_third(cluster, patch):
    """Return n2, after n1 and n2 have acknowledged a command."""
    lose_state(patch, "n3")
    _, second, _ = [await cluster.start(name) for name in cluster.names]
    await second.propose(b"first")
    return second


async def test_a_node_and_one_that_is_two_releases_behind_both_log_the_remedy(
    tmp_path, monkeypatch, caplog
):
    def has_logged(name):
        remedy = "n2 runs vaylix-node 0.7.0, and n1 shares a cluster only with 0.8 or newer"
        return any(line.startswith(name) and remedy in line for line in caplog.messages)

    caplog.set_level("INFO")
    async with Cluster(tmp_path) as cluster:
        await cluster.start("n1")
        monkeypatch.setattr("vaylix_node._settings.version", lambda _name: "0.7.0")
        await cluster.start("n2")
        await until(lambda: has_logged("n1") and has_logged("n2"))


async def test_a_member_that_has_missed_the_bootstrap_gets_the_state_without_the_coordinator(
    tmp_path, monkeypatch
):
    async with Cluster(tmp_path, election_timeout_seconds=0.3) as cluster:
        await start_without_third(cluster, monkeypatch)
        await cluster.stop("n3")
        await cluster.stop("n1")
        await cluster.stop("n2")
        monkeypatch.undo()
        second = await cluster.start("n2")
        await cluster.start("n3")
        await second.propose(b"second")
        assert await cluster.words() == [b"first", b"second"]


@pytest.mark.long
async def test_it_gets_the_state_also_from_members_that_were_added_later(tmp_path, monkeypatch):
    async with Cluster(tmp_path, election_timeout_seconds=0.3) as cluster:
        second = await start_without_third(cluster, monkeypatch)
        for name in ("n4", "n5"):
            added = await cluster.start(name)
            await second.add_member(name, cluster.network.addresses[name], wait_for_vote=True)
        await added.read_barrier()
        await cluster.nodes["n4"].read_barrier()
        await cluster.stop("n1")
        await cluster.stop("n2")
        monkeypatch.undo()
        await added.propose(b"second")
        assert await cluster.words() == [b"first", b"second"]


@pytest.mark.long
async def test_wiped_nodes_form_no_cluster_with_a_node_that_has_joined_since_its_reply(
    tmp_path, monkeypatch
):
    async with Cluster(tmp_path, election_timeout_seconds=0.3) as cluster:
        second = await start_without_third(cluster, monkeypatch)
        await cluster.stop("n1")
        shutil.rmtree(tmp_path / "n1")
        replies, authenticate = set(), Member.on_authenticated

        def record(member, hello, *, dialed):
            replies.add((member.hello().node_id, hello.node_id, bool(hello.cluster_id)))
            return authenticate(member, hello, dialed=dialed)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Member, "on_authenticated", record)
            wiped = await cluster.start("n1")
            await until(lambda: ("n1", "n3", False) in replies)
        monkeypatch.undo()
        await second.propose(b"second")
        await cluster.stop("n2")
        shutil.rmtree(tmp_path / "n2")
        await cluster.start("n2")
        with pytest.raises(NotAppliedError, match="this node is new"):
            await wiped.propose(b"other", timeout_seconds=3)


async def test_an_only_voter_leads_after_a_restart_without_an_election_timeout(tmp_path):
    async with Cluster(tmp_path, count=1) as cluster:
        assert await (await cluster.start()).propose(b"first") == 1
        await cluster.stop()
        node = await cluster.start(election_timeout_seconds=3600)
        assert await node.propose(b"second") == 2
