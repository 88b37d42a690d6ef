"""Snapshots need no code but the three methods, and exceptions in those lose nothing."""

import asyncio
import random
import time

import pytest

from support.nodes import MIB, Cluster, Journal, until
from vaylix_node import NodeError, NodeStoppedError, OutcomeUnknownError, _snapshots
from vaylix_node.internal.raft.backlog import BATCHES_MAX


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


@pytest.mark.medium
@pytest.mark.parametrize(
    "content", [b"", LARGE, [], [b"", b"a", LARGE, b""]], ids=["empty", "large", "none", "chunks"]
)
async def test_restore_gets_what_snapshot_has_returned(content, tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        await cluster.compact(await cluster.start(machine=Fixed(content)))
        await cluster.stop()
        await cluster.start(machine=(restored := Fixed(None)))
        assert restored.content == content


@pytest.mark.medium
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


@pytest.mark.medium
async def test_the_others_go_on_during_a_snapshot_of_the_leader(tmp_path) -> None:
    async with Cluster(tmp_path, machine=Endless) as cluster:
        leader, *others = await cluster.start_all()
        machine, words = cluster.machines[leader.node_id], [b"%d" % n for n in range(40)]
        await leader.propose(b"before")
        snapshot = asyncio.create_task(leader.take_snapshot(timeout_seconds=100))
        await until(lambda: machine.is_iterating)
        # One batch each, and more of them than a leader has in flight.
        assert len(words) > BATCHES_MAX
        for number, word in enumerate(words):
            assert await others[number % 2].propose(word) == number + 2
        await others[0].read_barrier()
        assert machine.is_iterating
        machine.lingers = False
        await snapshot
        assert await cluster.words() == [b"before", *words]


@pytest.mark.medium
async def test_a_leader_hands_over_before_a_call_of_snapshot_if_the_last_was_slow(tmp_path):
    leaders = []

    class Slow(Journal):
        def snapshot(self):
            leaders.append(leader.leader)
            time.sleep(0.2)
            return b""

    async with Cluster(tmp_path, machine=Slow) as cluster:
        leader, *_ = await cluster.start_all()
        for _ in range(2):
            await leader.propose(b"")
            await leader.take_snapshot()
        assert [name == leader.node_id for name in leaders] == [True, False]


@pytest.mark.medium
async def test_a_node_that_lags_gets_a_snapshot_which_ends_its_own_and_its_proposals(tmp_path):
    # The first chunk of the snapshot may be lost, and is sent again after an election timeout.
    async with Cluster(tmp_path, election_timeout_seconds=2) as cluster:
        leader, other = await cluster.start("n1"), await cluster.start("n2")
        lagging = await cluster.start("n3", machine := Endless())
        await lagging.propose(b"first".ljust(4 * MIB))
        await leader.propose(b" " * 3 * MIB)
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


@pytest.mark.medium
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


@pytest.mark.medium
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


@pytest.mark.medium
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


@pytest.mark.medium
async def test_a_requested_snapshot_is_restored_and_replaces_the_log_on_every_member(tmp_path):
    async with Cluster(tmp_path, election_timeout_seconds=10) as cluster:
        nodes = await cluster.start_all()
        await nodes[0].propose(b"kept")
        await cluster.words()
        await asyncio.gather(*(node.take_snapshot() for node in nodes * 2))
        await until(lambda: len(list(tmp_path.glob("n?/wal/*.wal"))) == len(nodes))
        await cluster.stop()
        await cluster.start(machine=(machine := Journal()))
        assert (machine.words, machine.restore_count) == ([b"kept"], 1)
        await cluster.nodes["n1"].propose(b"next")
        assert await cluster.words() == [b"kept", b"next"]


async def test_a_snapshot_times_out_in_the_cleanup_of_a_cancelled_task(tmp_path) -> None:
    async def clean_up():
        asyncio.current_task().cancel()
        try:
            await asyncio.Event().wait()
        finally:
            await node.take_snapshot(timeout_seconds=0.05)

    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start(machine=(machine := Endless()))
        await node.propose(b"")
        task = asyncio.create_task(clean_up())
        await asyncio.wait({task})
        machine.lingers = False
        assert isinstance(task.exception(), OutcomeUnknownError)


async def test_a_requested_snapshot_reports_its_failure_and_its_timeout(tmp_path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start(machine=(machine := Endless()))
        await node.propose(b"")
        machine.words = ["text"]
        with pytest.raises(NodeError, match="snapshot has failed") as raised:
            await node.take_snapshot()
        assert isinstance(raised.value.__cause__, TypeError)
        machine.words = []
        with pytest.raises(OutcomeUnknownError, match="not finished"):
            await node.take_snapshot(timeout_seconds=0.05)
        machine.lingers = False
        await node.take_snapshot()


@pytest.mark.medium
async def test_members_take_their_snapshots_at_different_sizes_of_the_log(tmp_path) -> None:
    async with Cluster(tmp_path, machine=lambda: Fixed(b"")) as cluster:
        leader, *_ = await cluster.start_all()
        for count, size in enumerate((4 * MIB, 3 * MIB // 2, MIB), start=1):
            await leader.propose(bytes(size))
            await until(lambda: any(tmp_path.glob(f"n{count}/snapshots/*.snapshot")))  # noqa: B023
            await cluster.words()
            assert sum(machine.snapshot_count for machine in cluster.machines.values()) == count


class Slow(Journal):
    """Counts the commands that are applied without a turn of the event loop."""

    in_a_row = most = 0

    def apply(self, command):
        time.sleep(0.002)
        self.in_a_row += 1
        self.most = max(self.most, self.in_a_row)
        asyncio.get_running_loop().call_soon(setattr, self, "in_a_row", 0)
        return super().apply(command)


async def test_slow_commands_let_other_tasks_run_and_no_snapshot_splits_a_batch(tmp_path) -> None:
    words = [b"%d" % number for number in range(100)]
    async with Cluster(tmp_path, 1) as cluster:
        node = await cluster.start(machine=(machine := Slow()))
        calls = [asyncio.create_task(node.propose(word)) for word in words]
        await calls[0]
        assert len(machine.words) < len(words)
        await node.take_snapshot()
        assert await asyncio.gather(*calls, *map(node.propose, words)) == list(range(1, 201))
        await cluster.stop()
        await cluster.start(machine=(restarted := Slow()))
        assert restarted.words == words * 2
        assert max(machine.most, restarted.most) < 20


@pytest.mark.long
async def test_a_snapshot_of_the_leader_replaces_a_batch_that_is_applied_in_part(tmp_path) -> None:
    class SlowUntilRestored(Journal):
        def apply(self, command):
            time.sleep(0 if self.restore_count else 0.005)
            return super().apply(command)

    async with Cluster(tmp_path, election_timeout_seconds=2) as cluster:
        leader, other = await cluster.start("n1"), await cluster.start("n2")
        await cluster.start("n3", machine := SlowUntilRestored())
        await asyncio.gather(*(leader.propose(b"word") for _ in range(4000)))
        await until(lambda: machine.words)
        cluster.network.hold(lambda _source, target: target == "n3")
        await cluster.compact(leader, other)
        cluster.network.heal(loses=True)
        await leader.propose(b"last")
        assert await cluster.words() == [b"word"] * 4000 + [b"last"]
        assert machine.restore_count
