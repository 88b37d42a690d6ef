"""Disks that hang, fill up, are rolled back or damage a snapshot, in simulated clusters."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from support.simulated_cluster import simulate
from support.simulated_disks import DATA, copy_disk, limit_space, restore_disk
from vaylix_node.internal.monitors.snapshots import RETRY_SECONDS
from vaylix_node.internal.raft.transfers import PAUSE_SECONDS_MIN
from vaylix_node.internal.raft.writes import HELD_MESSAGES_MAX
from vaylix_protocol import ErrorReply
from vaylix_replication.messages import AppendReply, HeartbeatReply, InstallSnapshot, PreVote
from vaylix_storage import RetentionPolicy
from vaylix_storage import commands as log

HUNG = float("inf")


async def settle(world):
    """End all faults; return the nodes, the leader first."""
    await world.heal()
    return sorted(world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader)


async def until(condition, seconds: float = 30) -> None:
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.01)


async def write(leader, count: int, *, keys: int = 1, size: int = 500) -> None:
    chance = random.Random(leader.machine.last_applied)
    for number in range(count):
        key, value = b"%d" % (number % keys), chance.randbytes(size)
        outcome = await leader.ask(log.Set(key, value, log.SetOptions()))
        assert not isinstance(outcome, ErrorReply), outcome


def reason(node) -> str:
    return (node.problems.reason or "").partition(":")[0]


def watch_messages(world) -> list:
    """Return a list that gets each message from now on."""
    messages = []
    world.drops = lambda _name, message: messages.append(message)
    return messages


async def leave_behind(world, **sizes):
    """Return the leader, and a stopped follower that needs its snapshot."""
    leader, behind, _ = await settle(world)
    behind.crash()
    await write(leader, 60, **sizes)
    await leader.take_snapshot()
    assert leader.storage.log.first_index > 10
    return leader, behind


# Hung disks


def test_a_leader_whose_disk_hangs_hands_over_and_is_degraded_until_it_answers() -> None:
    async def scenario(world):
        old, *others = await settle(world)
        old.sync_seconds = HUNG
        old.ask(log.Incr(b"k"))
        await until(lambda: any(node.driver.status.is_active_leader for node in others), 2.5)
        new = next(node for node in others if node.driver.status.is_active_leader)
        assert await new.ask(log.Incr(b"k")) == [2]
        await asyncio.sleep(20)
        assert (reason(old), old.problems.is_serving) == ("disk_stalled", False)
        assert new.name in (await old.ask(log.Incr(b"k"))).message
        assert old.journal.count("handing leadership over") == 1
        await settle(world)
        await until(lambda: not reason(old))

    simulate(scenario)


def test_a_node_whose_disk_hangs_starts_no_election_until_it_answers() -> None:
    async def scenario(world):
        leader, hung, other = await settle(world)
        hung.sync_seconds = HUNG
        await write(leader, 1)
        await until(lambda: reason(hung))
        leader.crash()
        other.crash()
        await asyncio.sleep(10)
        assert hung.driver.status.raft.role.name == "FOLLOWER"
        other.start()
        messages = watch_messages(world)
        world.cut = {(other.name, hung.name)}
        hung.sync_seconds = 0
        await until(lambda: any(isinstance(message, PreVote) for message in messages))

    simulate(scenario)


@pytest.mark.parametrize(("count", "stopped"), [(1, 0), (2, 0), (3, 1)])
def test_a_leader_whose_disk_hangs_stays_if_the_others_are_no_majority(count, stopped) -> None:
    async def scenario(world):
        leader, *others = await settle(world)
        term = leader.driver.status.raft.term
        for node in others[:stopped]:
            node.crash()
        leader.sync_seconds = HUNG
        pending = leader.ask(log.Incr(b"k"))
        await asyncio.sleep(30)
        assert (reason(leader), leader.problems.is_serving) == ("disk_stalled", True)
        leader.sync_seconds = 0
        assert await pending == [1]
        assert leader.driver.status.raft.term == term

    simulate(scenario, count=count, ack_timeout_seconds=60)


@pytest.mark.medium
@pytest.mark.parametrize(("own", "others"), [(2, 2), (4, 2), (20, 1)])
def test_a_leader_stays_while_all_disks_are_slow(own, others) -> None:
    async def scenario(world):
        leader, *_ = nodes = await settle(world)
        term = leader.driver.status.raft.term
        for node in nodes:
            node.sync_seconds = own if node is leader else others
        await write(leader, 5)
        assert [node.driver.status.raft.term for node in nodes] == [term] * 3

    simulate(scenario, ack_timeout_seconds=60)


def test_a_leader_whose_disk_still_hangs_hands_over_once_the_others_recover() -> None:
    async def scenario(world):
        leader, *others = nodes = await settle(world)
        for node in nodes:
            node.sync_seconds = HUNG
        leader.ask(log.Incr(b"k"))
        await asyncio.sleep(60)
        assert leader.driver.status.is_active_leader
        for node in others:
            node.sync_seconds = 0
        await until(lambda: any(node.driver.status.is_active_leader for node in others), 2)

    simulate(scenario)


@pytest.mark.medium
def test_what_waits_for_a_hung_disk_is_bounded() -> None:
    async def scenario(world):
        leader, *others = await settle(world)
        last_index = leader.driver.status.raft.last_index
        leader.sync_seconds = HUNG
        for node in others:
            node.sync_seconds = 1
        leader.ask(log.Incr(b"k"))
        await asyncio.sleep(200)
        assert leader.driver.status.raft.last_index - last_index < 15, "probes pile up"
        for node in others:
            node.sync_seconds = 0
        leader.driver.transfer_to(others[0].name)
        await until(lambda: others[0].driver.status.is_active_leader)
        for _ in range(HELD_MESSAGES_MAX + 200):
            await others[0].ask(log.Get(b"k"))
        messages = watch_messages(world)
        leader.sync_seconds = 0
        await asyncio.sleep(0.1)
        replies = [one for one in messages if isinstance(one, AppendReply | HeartbeatReply)]
        count = sum(reply.sender == leader.name for reply in replies)
        assert 0.9 * HELD_MESSAGES_MAX < count < HELD_MESSAGES_MAX + 20

    simulate(scenario)


def test_a_hung_disk_that_then_fails_is_no_longer_reported_as_stalled() -> None:
    async def scenario(world):
        leader, node, _ = await settle(world)
        node.sync_seconds = HUNG
        await write(leader, 1)
        await until(lambda: reason(node) == "disk_stalled")
        node.fail_disk(calls_max=1)
        node.sync_seconds = 0
        await until(lambda: world.failed_disks)
        assert not reason(node)

    simulate(scenario)


# Slow disks


async def keep_writing(world, seconds: float, writers: int = 3) -> None:
    async def run():
        while now() < end:
            for node in world.nodes.values():
                if node.driver is not None and node.driver.status.is_active_leader:
                    await node.ask(log.Incr(b"k"))
            await asyncio.sleep(world.chance.uniform(0, 0.4))

    now = asyncio.get_running_loop().time
    end = now() + seconds
    await asyncio.gather(*(run() for _ in range(writers)))


@pytest.mark.medium
@pytest.mark.parametrize(("count", "writers"), [(3, 1), (3, 3), (5, 1)])
def test_a_leader_with_a_slow_disk_says_so_and_hands_over_to_a_quick_one(count, writers) -> None:
    async def scenario(world):
        old, *_ = nodes = await settle(world)
        term = old.driver.status.term
        for node in nodes[: count // 2]:
            node.sync_seconds = 0.8
        await keep_writing(world, 25, writers)
        assert any(node.driver.status.leads_in(term + 1) for node in nodes[count // 2 :])
        assert (reason(old), old.problems.is_serving) == ("disk_slow", True)
        old.sync_seconds = 0
        await keep_writing(world, 2)
        assert not reason(old)

    simulate(scenario, count=count)


@pytest.mark.long
@pytest.mark.parametrize("others", [(0.8, 0.8), (0.5, 0.5), (0, 0.8), (0, HUNG)])
def test_a_leader_with_a_slow_disk_stays_unless_a_majority_is_much_quicker(others) -> None:
    async def scenario(world):
        leader, *_ = nodes = await settle(world)
        term = leader.driver.status.term
        for node, seconds in zip(nodes, (0.8, *others), strict=True):
            node.sync_seconds = seconds
        await keep_writing(world, 60)
        assert leader.driver.status.leads_in(term)
        assert (reason(leader), leader.problems.is_serving) == ("disk_slow", True)
        await until(lambda: not reason(leader), 65)

    simulate(scenario)


async def stutter(world, nodes, slow: float, quick: float, *, times: int) -> None:
    """Write, while the disks that `nodes()` returns are alternately slow and quick."""
    for _ in range(times):
        stuttering = nodes()
        for sync_seconds, seconds in (0.8, slow), (0, quick):
            for node in stuttering:
                node.sync_seconds = sync_seconds
            await keep_writing(world, seconds, writers=1)


def leaders(world) -> list:
    return [node for node in world.nodes.values() if node.driver.status.is_leader]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("slow", "quick", "times"), [(2, 5, 10), (7, 15, 3)], ids=["short", "rare"]
)
def test_short_or_rare_stalls_of_a_disk_cause_no_report_and_no_handover(slow, quick, times) -> None:
    async def scenario(world):
        leader, *_ = await settle(world)
        term = leader.driver.status.term
        await stutter(world, lambda: [leader], slow, quick, times=times)
        assert leader.driver.status.leads_in(term)
        assert not leader.journal.count("disk_slow")

    simulate(scenario)


@pytest.mark.medium
def test_a_leader_whose_disk_is_slow_most_of_the_time_says_so_once_and_hands_over() -> None:
    async def scenario(world):
        old, *others = await settle(world)
        term = old.driver.status.term
        await stutter(world, lambda: [old], 6, 1, times=4)
        assert any(node.driver.status.leads_in(term + 1) for node in others)
        await stutter(world, lambda: [old], 6, 1, times=3)
        assert (reason(old), old.problems.is_serving) == ("disk_slow", True)
        assert old.journal.count("disk_slow") == 1
        await keep_writing(world, 25, writers=1)
        assert not reason(old)

    simulate(scenario)


@pytest.mark.medium
def test_a_leader_stays_while_all_disks_stutter_together() -> None:
    async def scenario(world):
        leader, *_ = nodes = await settle(world)
        term = leader.driver.status.term
        await stutter(world, lambda: nodes, 6, 1, times=8)
        assert leader.driver.status.leads_in(term)
        assert reason(leader) == "disk_slow"

    simulate(scenario)


@pytest.mark.medium
def test_each_node_hands_over_only_once_if_the_disk_of_every_leader_stutters() -> None:
    async def scenario(world):
        leader, *_ = nodes = await settle(world)
        term = leader.driver.status.term
        await stutter(world, lambda: leaders(world), 6, 1, times=22)
        counts = [node.journal.count("handing leadership over") for node in nodes]
        assert max(counts) == 1
        assert leaders(world)[0].driver.status.term - term == sum(counts) >= 2

    simulate(scenario)


# Full disks


def test_an_append_to_a_full_disk_removes_the_log_that_is_kept_for_an_absent_member() -> None:
    async def scenario(world):
        leader, living, absent = await settle(world)
        absent.crash()
        for node in (leader, living):
            limit_space(node, 17_000)
        for _ in range(15):
            await write(leader, 4)
            await world.save(leader)
            await world.save(living)
        assert not world.failed_disks
        assert leader.storage.disk.freed_bytes
        await settle(world)
        assert world.installed_snapshots == 1

    simulate(scenario)


# Disks that are rolled back


@pytest.mark.parametrize("needs_snapshot", [False, True])
@pytest.mark.parametrize("is_idle", [False, True])
def test_a_follower_that_was_rolled_back_is_reported_and_repaired(is_idle, needs_snapshot) -> None:
    async def scenario(world):
        leader, restored, other = await settle(world)
        term, image = leader.driver.status.raft.term, copy_disk(restored)
        await write(leader, 30)
        await settle(world)
        if needs_snapshot:
            await leader.take_snapshot()
            await write(leader, 1)
        restore_disk(restored, image)
        restored.start()
        if not is_idle:
            await write(leader, 2)
        await until(lambda: restored.machine.last_applied == leader.machine.last_applied, 2)
        other.crash()
        await write(leader, 3)
        await asyncio.sleep(1)
        assert leader.journal.count(f"{restored.name} has less than it had acknowledged") == 1
        assert (leader.driver.status.raft.term, reason(restored)) == (term, "")
        assert world.installed_snapshots == needs_snapshot

    simulate(scenario)


def test_a_rolled_back_follower_that_its_leader_does_not_repair_says_so() -> None:
    async def scenario(world):
        leader, restored, _ = await settle(world)
        image = copy_disk(restored)
        await write(leader, 3)
        await settle(world)
        # As the leader of an older release does.
        world.drops = lambda _, message: isinstance(message, AppendReply) and not message.accepted
        restore_disk(restored, image)
        restored.start()
        await asyncio.sleep(5)
        assert (reason(restored), restored.problems.is_serving) == ("log_rolled_back", False)
        world.drops = lambda _name, _message: False
        await until(lambda: not reason(restored))

    simulate(scenario)


@pytest.mark.parametrize("is_compacted", [False, True])
def test_the_node_whose_history_has_diverged_stops_and_the_others_go_on(is_compacted) -> None:
    async def scenario(world):
        world.expects_damage = True
        old, restored, late = await settle(world)
        image = copy_disk(restored)
        late.crash()
        await write(old, 60)
        if is_compacted:
            await old.take_snapshot()
        await write(old, 2)
        applied = old.machine.last_applied
        old.crash()
        restore_disk(restored, image)
        restored.start()
        late.start()
        await until(
            lambda: restored.driver.status.is_active_leader or late.driver.status.is_active_leader
        )
        new = restored if restored.driver.status.is_active_leader else late
        old.start()
        await until(lambda: old.driver.status.has_diverged)
        await write(new, 1)
        assert old.storage.log.last_index == applied
        assert new.journal.count(f"keep the data directory of {old.name}") == is_compacted

    simulate(scenario)


# Snapshots


def flip(position: int):
    return lambda data: data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]


@pytest.mark.parametrize(
    "damage",
    [flip(10), flip(300), flip(-200), lambda data: data[:-100], None],
    ids=["header", "first chunk", "late chunk", "truncated", "missing"],
)
def test_a_leader_replaces_its_damaged_snapshot_and_is_degraded_until_then(damage) -> None:
    async def scenario(world):
        world.expects_damage = True
        leader, behind = await leave_behind(world, keys=60)
        (name,) = leader.vfs.list_directory(DATA / "snapshots")
        path = DATA / "snapshots" / name
        if damage is None:
            leader.vfs.remove(path)
        else:
            leader.vfs.overwrite(path, damage(leader.vfs.content(path)))
        behind.start()
        await until(lambda: reason(leader) == "snapshot_damaged")
        assert "storage repair" not in leader.problems.reason
        await until(lambda: behind.machine.last_applied == leader.machine.last_applied, 5)
        await until(lambda: not reason(leader), 1)
        assert leader.journal.count("cannot be read") == 1

    simulate(scenario)


def test_a_leader_whose_old_entries_are_damaged_sends_a_snapshot_instead() -> None:
    async def scenario(world):
        world.expects_damage = True
        leader, behind, _ = await settle(world)
        behind.crash()
        # More than the core keeps in memory.
        await write(leader, 22, size=1_000_000)
        path = leader.storage.log.segments()[1].path
        leader.vfs.overwrite(path, flip(-1000)(leader.vfs.content(path)))
        behind.start()
        await until(lambda: behind.machine.last_applied == leader.machine.last_applied, 5)
        assert leader.journal.count("log_damaged: old entries") == 1
        await write(leader, 1)

    simulate(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("lag", "is_damaged", "needs_snapshot"), [(2, False, False), (20, False, True), (2, True, True)]
)
def test_restarted_members_serve_only_recent_and_intact_history(
    lag, is_damaged, needs_snapshot, monkeypatch
) -> None:
    async def scenario(world):
        world.expects_damage = is_damaged
        leader, behind, other = await settle(world)
        await write(leader, 20, size=30_000)
        behind.crash()
        await write(leader, lag, size=30_000)
        last = leader.machine.last_applied
        await until(lambda: other.machine.last_applied >= last)
        for node in (leader, other):
            await node.take_snapshot()
            assert node.storage.log.first_index == 1
            path = node.storage.log.segments()[-2].path
            node.crash()
            if is_damaged:
                node.vfs.overwrite(path, flip(400)(node.vfs.content(path)))
        messages = watch_messages(world)
        for node in (leader, other, behind):
            node.start()
        await until(lambda: behind.machine.last_applied > last)
        assert any(isinstance(each, InstallSnapshot) for each in messages) == needs_snapshot
        assert bool(leader.journal.count("log_damaged: old entries")) == is_damaged

    monkeypatch.setattr("support.simulated_cluster.RetentionPolicy", lambda **_: RetentionPolicy())
    simulate(scenario)


@pytest.mark.medium
def test_old_entries_are_read_once_for_a_silent_member_and_may_be_damaged() -> None:
    async def scenario(world):
        def flip_old_entries():
            for segment in leader.storage.log.segments()[:-1]:
                if segment.size_bytes > 1_000_000:
                    path = segment.path
                    leader.vfs.overwrite(path, flip(500_000)(leader.vfs.content(path)))

        world.expects_damage = True
        leader, behind, _ = await settle(world)
        behind.crash()
        await asyncio.sleep(5)
        await write(leader, 12, size=1_000_000)
        await asyncio.sleep(1)
        await write(leader, 22, size=1_000_000)
        # A read may wait for a disk that hangs.
        flip_old_entries()
        await asyncio.sleep(5)
        assert not leader.journal.count("log_damaged")
        flip_old_entries()

        # It falls silent again while it catches up.
        behind.start()
        limit = behind.driver.status.raft.last_index + 3
        world.drops = lambda _, message: (
            message.sender == behind.name and behind.driver.status.raft.durable_index > limit
        )
        await until(lambda: behind.driver.status.raft.durable_index > limit)
        flip_old_entries()
        await until(lambda: leader.journal.count("log_damaged: old entries"))
        await write(leader, 1)

    simulate(scenario)


def test_a_snapshot_that_cannot_be_replaced_is_tried_again_after_a_pause() -> None:
    async def scenario(world):
        async def fail(_node):
            attempts.append(asyncio.get_running_loop().time())

        world.expects_damage = True
        leader, behind = await leave_behind(world)
        (name,) = leader.vfs.list_directory(DATA / "snapshots")
        leader.vfs.remove(DATA / "snapshots" / name)
        attempts, world.save = [], fail
        behind.start()
        await asyncio.sleep(2.5 * RETRY_SECONDS)
        assert (len(attempts), reason(leader)) == (3, "snapshot_damaged")

    simulate(scenario)


def test_a_follower_refuses_a_snapshot_that_does_not_fit_until_there_is_a_smaller_one() -> None:
    async def scenario(world):
        leader, behind = await leave_behind(world, keys=60, size=20_000)
        behind.start()
        behind.driver.transfers.find_shortage = lambda size, _: "full" if size > 700_000 else None
        await until(lambda: reason(behind) == "snapshot_refused")
        messages = watch_messages(world)
        await asyncio.sleep(10 * PAUSE_SECONDS_MIN)
        sizes = [len(one.data) for one in messages if isinstance(one, InstallSnapshot)]
        assert sum(sizes) <= 30 * 256 * 1024
        assert (behind.journal.count("cannot take"), behind.problems.is_serving) == (1, False)
        assert behind.vfs.list_directory(DATA / "snapshots") == []
        assert behind.driver.status.leader[0] == leader.name
        await write(leader, 60, keys=60, size=10)
        await leader.take_snapshot()
        await settle(world)
        await until(lambda: not reason(behind), 1)

    simulate(scenario)


def test_a_transfer_is_abandoned_when_the_next_leader_sends_the_log() -> None:
    async def scenario(world):
        leader, behind = await leave_behind(world, keys=60, size=20_000)
        world.drops = lambda _, one: isinstance(one, InstallSnapshot) and one.offset_bytes > 100_000
        behind.start()
        await until(lambda: behind.vfs.list_directory(DATA / "snapshots"))
        leader.crash()
        await until(lambda: behind.machine.last_applied > leader.machine.last_applied)
        assert not behind.driver.status.raft.receives_snapshot
        await until(lambda: not behind.vfs.list_directory(DATA / "snapshots"), 1)
        assert not world.installed_snapshots

    simulate(scenario)


def test_a_follower_whose_disk_has_no_room_for_a_snapshot_says_so() -> None:
    async def scenario(world):
        _, behind = await leave_behind(world, keys=60)
        behind.start()
        limit_space(behind, 5000)
        await until(lambda: reason(behind) == "snapshot_refused")
        assert "no space left" in behind.problems.reason
        await settle(world)
        await until(lambda: not reason(behind), 1)

    simulate(scenario)


@pytest.mark.long
def test_the_cluster_is_safe_and_recovers_under_random_faults_of_its_disks() -> None:
    async def scenario(world):
        async def save():
            while not world.is_over:
                await world.save(world.chance.choice(list(world.nodes.values())))
                await asyncio.sleep(0.5)

        async with asyncio.TaskGroup() as tasks:
            for work in (world.client(0), world.client(1), world.disks.inject(), save()):
                tasks.create_task(work)
            await asyncio.sleep(40)
            await world.heal()
        await world.heal()
        world.check()

    counts = sum((simulate(scenario, seed=seed).disks.counts for seed in range(2)), Counter())
    assert set(+counts) == {"hang", "fill", "roll_back"}
