"""A survivor without a majority shows its commands, and can become a new cluster."""

import asyncio
import shutil
from contextlib import suppress

import pytest

from support.nodes import SECRET, Cluster, until
from vaylix_node import DirectoryError, NodeStoppedError, recover


@pytest.mark.medium
async def test_a_closed_node_shows_all_its_commands_without_a_majority(tmp_path) -> None:
    async with Cluster(tmp_path, 2) as cluster:
        leader, follower = await cluster.start_all()
        await follower.propose(b"last")
        await leader.read_barrier()
        for node in (follower, leader):
            await cluster.stop(node.node_id)
        for name in cluster.names:
            await cluster.start(name)
            assert cluster.machines[name].words == [b"last"]
            await cluster.stop(name)


@pytest.mark.medium
async def test_a_node_that_crashes_while_idle_shows_all_its_commands(tmp_path) -> None:
    async with Cluster(tmp_path, 2) as cluster, asyncio.timeout(60):
        leader, _ = await cluster.start_all()
        await leader.propose(b"last")
        await cluster.words()
        # A copy of the open directory is what a kill leaves.
        copy = tmp_path / "copy"
        while not copy.exists() or recover(copy, secret=SECRET, dry_run=True).unconfirmed_entries:
            await asyncio.sleep(0.7)
            shutil.rmtree(copy, ignore_errors=True)
            with suppress(shutil.Error):
                shutil.copytree(tmp_path / "n1", copy)
        for name in cluster.names:
            await cluster.stop(name)
        await cluster.start(directory=copy)
        assert cluster.machines["n1"].words == [b"last"]


@pytest.mark.long
async def test_a_recovered_node_serves_alone_stops_old_members_and_gets_new_ones(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.start_all()
        await cluster.nodes["n2"].propose(b"early")
        await cluster.nodes["n2"].take_snapshot()
        await cluster.nodes["n2"].propose(b"late")
        for name in cluster.names:
            await cluster.stop(name)
        planned = recover(tmp_path / "n2", secret=SECRET, dry_run=True)
        assert (planned.node_id, planned.removed_members) == ("n2", ("n1", "n3"))
        assert recover(tmp_path / "n2", secret=SECRET) == planned
        assert recover(tmp_path / "n2", secret=SECRET).log_end > planned.log_end
        assert '"secret"' not in (tmp_path / "n2" / "cluster-state.json").read_text()
        survivor = await cluster.start("n2")
        assert await survivor.propose(b"alone") == 3
        with pytest.raises(NodeStoppedError, match="a recovery has made a new cluster from n2"):
            await (await cluster.start("n1")).wait_stopped()
        await cluster.stop("n1")
        shutil.rmtree(tmp_path / "n1")
        await cluster.start("n1", peers=None)
        await survivor.add_member("n1", cluster.network.addresses["n1"], wait_for_vote=True)
        assert await cluster.words() == [b"early", b"late", b"alone"]


async def test_a_recovery_refuses_a_running_node_a_wrong_secret_and_a_wrong_path(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        (node,) = await cluster.start_all()
        await node.propose(b"")
        await node.take_snapshot()
        await until(lambda: len(list(tmp_path.glob("n1/wal/*.wal"))) == 1)
        with pytest.raises(DirectoryError, match="has this data directory open"):
            recover(tmp_path / "n1", secret=SECRET)
    with pytest.raises(DirectoryError, match="another secret"):
        recover(tmp_path / "n1", secret="another secret than that")
    with pytest.raises(DirectoryError, match="give the directory of a member"):
        recover(tmp_path / "typo", secret=SECRET)
    assert not (tmp_path / "typo").exists()
    assert recover(tmp_path / "n1", secret=SECRET).unconfirmed_entries == 0
