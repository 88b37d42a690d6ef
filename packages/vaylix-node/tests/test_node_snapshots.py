"""Snapshots need no code but the three methods, and exceptions in those lose nothing."""

import asyncio
import random
import time

import pytest

from support.nodes import MIB, Cluster, Journal, until
from vaylix_node import NodeStoppedError, OutcomeUnknownError, _snapshots


class Fixed(Journal):
    """Has the same snapshot in every state."""

    def __init__(self, content) -> None:
        super().__init__()
        self.content = content
        self.snapshot_count = 0

    def snapshot(self):
        self.snapshot_count += 1
        return self.content

    def restore(self, snapshot):
        self.content = snapshot if isinstance(snapshot, bytes) else list(snapshot)


LARGE = random.Random(1).randbytes(2 * MIB + 1)


@pytest.mark.parametrize(
    "content", [b"", LARGE, [], [b"", b"a", LARGE, b""]], ids=["empty", "large", "none", "chunks"]
)
async def test_restore_gets_what_snapshot_has_returned(content, tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        await cluster.compact(await cluster.start(machine=Fixed(content)))
        await cluster.stop()
        await cluster.start(machine=(restored := Fixed(None)))
        assert restored.content == content


async def test_a_larger_state_gets_fewer_snapshots_and_the_log_stays_short(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start(machine=(machine := Fixed(bytes(16 * MIB))))
        for _ in range(16):
            await node.propose(bytes(2 * MIB))
        assert 1 <= machine.snapshot_count <= 2
        await cluster.compact(node)
        assert len(list(tmp_path.glob("n1/snapshots/*.snapshot"))) <= 2


class Endless(Journal):
    """Yields empty chunks after its words, as long as `lingers` holds."""

    lingers = True
    is_iterating = False

    def snapshot(self):
        self.is_iterating = True
        try:
            yield from self.words
            while self.lingers:
                time.sleep(0.001)
                yield b""
        finally:
            self.is_iterating = False

    def apply(self, command):
        assert not self.is_iterating
        return super().apply(command)

    def restore(self, chunks):
        assert not self.is_iterating
        super().restore(filter(None, chunks))


async def test_other_tasks_run_between_two_chunks_but_no_command_is_applied(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start(machine=(machine := Endless()))
        await node.propose(b"before".ljust(4 * MIB))
        await until(lambda: machine.is_iterating)
        during = asyncio.create_task(node.propose(b"during"))
        assert not (await asyncio.wait([during], timeout=0.1))[0]
        machine.lingers = False
        assert await during == 2
        machine.lingers = True
        await node.propose(b"after".ljust(4 * MIB))
        await cluster.stop()
        assert not machine.is_iterating
        await cluster.start(machine=Endless())
        cluster.machines["n1"].lingers = False
        assert await cluster.words() == [b"before", b"during", b"after"]


async def test_a_node_that_lags_gets_a_snapshot_which_ends_its_own_and_its_proposals(tmp_path):
    # The first chunk of the snapshot may be lost, and is sent again after an election timeout.
    async with Cluster(tmp_path, election_timeout_seconds=2) as cluster:
        leader, other = await cluster.start("n1"), await cluster.start("n2")
        lagging = await cluster.start("n3", machine := Endless())
        await lagging.propose(b"first".ljust(4 * MIB))
        await until(lambda: machine.is_iterating)
        cluster.network.hold(lambda _source, target: target == "n3")
        unknown = asyncio.create_task(lagging.propose(b"unknown", timeout_seconds=100))
        await until(lambda: b"unknown" in cluster.machines["n1"].words)
        await cluster.compact(leader, other)
        cluster.network.heal(loses=True)
        with pytest.raises(OutcomeUnknownError, match="by a snapshot"):
            await unknown
        machine.lingers = False
        await lagging.propose(b"last")
        assert [word for word in machine.words if word] == [b"first", b"unknown", b"last"]
        assert machine.restore_count >= 1


class Faulty(Journal):
    def apply(self, command):
        if command == b"poison":
            self.words.append(b"half")
            raise KeyError("a bug")
        return super().apply(command)


async def test_an_exception_in_apply_stops_the_node_until_the_code_is_corrected(tmp_path, caplog):
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start(machine=Faulty())
        calls = map(node.propose, (b"before", b"poison", b"after"))
        before, *others = await asyncio.gather(*calls, return_exceptions=True)
        assert (before, *map(type, others)) == (1, OutcomeUnknownError, OutcomeUnknownError)
        for call in (node.wait_stopped(), node.propose(b"never"), node.read_barrier()):
            with pytest.raises(NodeStoppedError, match=r"KeyError.*correct `apply`") as raised:
                await call
            assert isinstance(raised.value.__cause__, KeyError)
        assert [record.levelname for record in caplog.records] == ["ERROR"]
        await cluster.stop()
        with pytest.raises(NodeStoppedError, match="a bug"):
            await (await cluster.start(machine=Faulty())).read_barrier()
        await cluster.stop()
        await cluster.start()
        assert await cluster.words() == [b"before", b"poison", b"after"]


async def test_the_others_go_on_when_apply_fails_only_on_the_leader(tmp_path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.start_all()
        cluster.machines[leader.node_id].words = None
        assert [await follower.propose(b"1"), await follower.propose(b"2")] == [1, 2]
        with pytest.raises(NodeStoppedError, match="AttributeError"):
            await leader.wait_stopped()
        await cluster.stop(leader.node_id)
        await cluster.start(leader.node_id)
        assert await cluster.words() == [b"1", b"2"]


async def test_a_failed_snapshot_is_logged_and_tried_again(tmp_path, caplog, monkeypatch) -> None:
    monkeypatch.setattr(_snapshots, "RETRY_SECONDS", 0.05)
    # From Python 3.12 on, a task can end before `create_task` returns.
    asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory", None))
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start(machine=(machine := Fixed(None)))
        del machine.content
        await node.propose(bytes(4 * MIB))
        await until(lambda: "no attribute 'content'" in caplog.text)
        machine.content = [b"bytes", "text"]
        await until(lambda: "consists of bytes, not of str" in caplog.text)
        assert await node.propose(b"") == 2
        machine.content = b"corrected"
        await cluster.compact(node)
        await cluster.stop()
        await cluster.start(machine=(restored := Fixed(None)))
        assert restored.content == b"corrected"


async def test_an_exception_in_restore_fails_the_start_and_loses_nothing(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start()
        await node.propose(b"kept")
        await cluster.compact(node)
        await cluster.stop()
        broken = Journal()
        broken.restore = int
        with pytest.raises(NodeStoppedError, match=r"TypeError.*correct `restore`"):
            await cluster.start(machine=broken)
        await cluster.start()
        assert await cluster.words() == [b"kept"]
