"""`propose` and `read_barrier`: once, in order, on any node, and with accurate errors."""

import asyncio
import logging
import subprocess
import sys

import pytest
import uvloop

from support.nodes import MIB, Cluster, until
from vaylix_node import (
    NodeStoppedError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
    _sequencer,
)


def test_the_package_is_imported_without_asyncio() -> None:
    code = "import sys, vaylix_node; sys.exit('asyncio' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.medium
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_proposals_on_all_nodes_keep_their_order_and_get_their_own_results(run, tmp_path) -> None:
    async def scenario():
        async with Cluster(tmp_path) as cluster:
            nodes = await cluster.start_all()
            # More than a window holds.
            sent = [(node, b"%s-%d" % (node.node_id.encode(), n)) for node in nodes for n in count]
            results = await asyncio.gather(*(node.propose(word) for node, word in sent))
            words = await cluster.words()
            assert [words[position - 1] for position in results] == [word for _, word in sent]
            assert len(words) == len(sent)
            for start in range(0, len(sent), len(count)):
                own = results[start : start + len(count)]
                assert own == sorted(own)

    count = range(5000)
    run(scenario())


async def test_a_start_logs_no_warning_while_the_other_nodes_are_still_missing(tmp_path, caplog):
    caplog.set_level(logging.INFO, "vaylix_node")
    async with Cluster(tmp_path, 2) as cluster:
        first = await cluster.start("n1")
        await until(lambda: "no link to n2" in caplog.text)
        assert {record.levelname for record in caplog.records} == {"INFO"}
        with pytest.raises(NotAppliedError, match=r"waits for all of its peers.*no link to n2"):
            await first.propose(b"early", timeout_seconds=0.01)
        await cluster.start("n2")
        assert await first.propose(b"late") == 1


@pytest.mark.medium
async def test_a_read_barrier_waits_for_what_another_node_has_acknowledged(tmp_path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.start_all()
        cluster.network.isolate(follower.node_id)
        await leader.propose(b"new")
        with pytest.raises(ReadTimeoutError):
            await follower.read_barrier(timeout_seconds=0.2)
        barrier = asyncio.create_task(follower.read_barrier())
        cluster.network.heal(loses=True)
        await barrier
        assert cluster.machines[follower.node_id].words == [b"new"]


@pytest.mark.medium
async def test_proposals_that_a_connection_has_lost_are_sent_again_before_later_ones(tmp_path):
    async with Cluster(tmp_path) as cluster:
        _, follower, _ = await cluster.start_all()
        cluster.network.hold(lambda source, _target: source == follower.node_id)
        lost = asyncio.create_task(follower.propose(b"lost"))
        await until(lambda: cluster.network.held)
        await asyncio.sleep(0)
        cluster.network.heal(loses=True)
        assert await asyncio.gather(lost, follower.propose(b"later")) == [1, 2]
        assert await cluster.words() == [b"lost", b"later"]


@pytest.mark.medium
async def test_proposals_outlast_their_leader_and_are_applied_once(tmp_path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.start_all()
        # The first one is committed, and its node does not learn that from this leader.
        cluster.network.hold(lambda _source, target: target == follower.node_id)
        committed = asyncio.create_task(follower.propose(b"committed"))
        await until(lambda: cluster.machines[leader.node_id].words)
        cluster.network.isolate(leader.node_id)
        unsent, deposed = map(asyncio.create_task, (follower.propose(b"2"), leader.propose(b"3")))
        assert (await committed, await unsent) == (1, 2)
        cluster.network.heal()
        assert await deposed == 3
        assert await cluster.words() == [b"committed", b"2", b"3"]


@pytest.mark.medium
async def test_a_timeout_says_whether_the_proposal_may_still_be_applied(tmp_path) -> None:
    async with Cluster(tmp_path, election_timeout_seconds=30) as cluster:
        _, follower, _ = await cluster.start_all()
        cluster.network.hold(lambda _source, target: target == follower.node_id)
        # The first one fills the window, so the others are never sent.
        commands = (b"sent".ljust(4 * MIB), b"waits")
        timed = [asyncio.create_task(follower.propose(c, timeout_seconds=1)) for c in commands]
        cancelled = asyncio.create_task(follower.propose(b"cancelled"))
        await asyncio.sleep(0)
        cancelled.cancel()
        errors = await asyncio.gather(*timed, return_exceptions=True)
        assert list(map(type, errors)) == [OutcomeUnknownError, NotAppliedError]
        cluster.network.heal()
        assert await follower.propose(b"next") == 2
        assert await cluster.words() == [b"sent", b"next"]


@pytest.mark.medium
async def test_closing_ends_all_calls_and_a_restart_gets_no_result_of_the_earlier_run(tmp_path):
    async with Cluster(tmp_path, election_timeout_seconds=30) as cluster:
        leader, follower, _ = await cluster.start_all()
        name = follower.node_id
        cluster.network.hold(lambda _source, target: target == name)
        calls = [follower.propose(b"sent".ljust(4 * MIB)), follower.propose(b"waits")]
        ended = asyncio.gather(*calls, follower.read_barrier(), return_exceptions=True)
        await until(lambda: cluster.machines[leader.node_id].words)
        await cluster.stop(name)
        assert list(map(type, await ended)) == [OutcomeUnknownError, *[NodeStoppedError] * 2]
        await follower.wait_stopped()
        cluster.network.heal(loses=True)
        assert await (await cluster.start(name)).propose(b"again") == 2
        assert await cluster.words() == [b"sent", b"again"]


async def test_a_leader_with_a_full_queue_gets_the_dropped_proposals_later(tmp_path, monkeypatch):
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start()
        await node.read_barrier()
        monkeypatch.setattr(_sequencer, "QUEUE_BYTES_MAX", 0)
        later = asyncio.create_task(node.propose(b"later"))
        with pytest.raises(OutcomeUnknownError):
            await node.propose(b"dropped", timeout_seconds=0.3)
        assert await cluster.words() == []
        monkeypatch.setattr(_sequencer, "QUEUE_BYTES_MAX", 1)
        assert await later == 1


async def test_a_command_may_be_of_a_subclass_of_bytes(tmp_path) -> None:
    class Digest(bytes):
        pass

    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start()
        assert await asyncio.gather(node.propose(Digest(b"1")), node.propose(b"2")) == [1, 2]
        assert await cluster.words() == [b"1", b"2"]


async def test_commands_and_the_proposals_that_wait_are_bounded(tmp_path) -> None:
    async with Cluster(tmp_path, 2) as cluster:
        node = await cluster.start()
        with pytest.raises(ValueError, match="at most 4194304 bytes"):
            await node.propose(bytes(4 * MIB + 1))
        with pytest.raises(TypeError, match="encode it"):
            await node.propose("text")
        with pytest.raises(ValueError, match="timeout_seconds"):
            await node.propose(b"", timeout_seconds=float("nan"))
        command = bytes(4 * MIB - 1024)
        waiting = [asyncio.create_task(node.propose(command)) for _ in range(64)]
        await asyncio.sleep(0)
        # A caller that repeats the proposal at once must not block the event loop.
        turns = []
        asyncio.get_running_loop().call_soon(turns.append, 1)
        with pytest.raises(NotAppliedError, match="too many"):
            await node.propose(b"")
        assert turns
        assert not any(task.done() for task in waiting)
        for task in waiting:
            task.cancel()
        await asyncio.wait(waiting)
        await cluster.start("n2")
        assert await node.propose(command) == 1
