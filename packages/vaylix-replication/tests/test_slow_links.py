"""Entries and snapshots cross a slow link about once, near its rate, and cause no election."""

from __future__ import annotations

import contextlib

import msgspec
import pytest

from support.solo_node import GROUP, SoloNode
from vaylix_replication import Batch, Role
from vaylix_replication.errors import BacklogFullError
from vaylix_replication.messages import (
    Append,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
)
from vaylix_replication.testing.simulation.cluster import Simulation
from vaylix_replication.testing.simulation.options import SimulationOptions, SlowLinks

SECOND = 1_000_000
MB = 1_000_000


def batch_of(index: int, term: int, size_bytes: int, time_ms: int = 0) -> Batch:
    payload = bytes(size_bytes)
    return Batch.create(first_index=index, term=term, kind=2, payload=payload, timestamp_ms=time_ms)


def catch_up(links: SlowLinks, batch_count: int, batch_bytes: int) -> tuple[int, float]:
    """Let `c` return behind a leader that needs its answers; return bytes sent and seconds.

    It lacks the batches or, if `links` pads snapshots, one snapshot.
    """
    options = SimulationOptions(
        seed=1,
        clients=0,
        tick_ms=100,
        append_bytes=2**20,
        chunk_bytes=2**18,
        snapshot_entries=batch_count + 1 if links.snapshot_bytes else 0,
    )
    simulation = Simulation(options, links)
    schedule, processes = simulation.schedule, simulation.processes

    def advance() -> None:
        assert schedule.now < 1000 * SECOND
        schedule.run_until(schedule.now + SECOND // 100)

    member = processes["c"]
    member.crash()
    while not any(process.is_leader for process in processes.values()):
        advance()
    other, leader = sorted((processes["a"], processes["b"]), key=lambda node: node.is_leader)
    raft = leader.raft
    while raft.commit <= batch_count:
        with contextlib.suppress(BacklogFullError):
            while raft.next_index <= batch_count + 1:
                raft.propose(batch_of(raft.next_index, raft.term, batch_bytes, raft.time_ms))
        leader.pump()
        advance()
    schedule.run_until(schedule.now + SECOND)
    link = (leader.node_id, "c")
    began, sent_before = schedule.now, simulation.network.sent_bytes[link]
    member.start()
    while member.raft.status().durable_index < raft.commit:
        advance()
        if other.alive and member.raft.leader_id:
            other.crash()
        assert (leader.is_leader, member.raft.role) == (True, Role.FOLLOWER)
    return simulation.network.sent_bytes[link] - sent_before, (schedule.now - began) / SECOND


@pytest.mark.medium
@pytest.mark.parametrize("is_shared", [False, True], ids=["own buffer", "shared buffer"])
@pytest.mark.parametrize("is_snapshot", [False, True], ids=["entries", "snapshot"])
@pytest.mark.parametrize(
    ("rate", "delay_ms", "size_bytes"),
    [(MB // 20, 1, MB), (MB, 25, 12 * MB), (MB, 150, 20 * MB), (10 * MB, 25, 30 * MB)],
)
def test_a_member_is_sent_its_lag_once_at_the_rate_of_its_link(
    rate: int, delay_ms: int, size_bytes: int, is_snapshot: bool, is_shared: bool
) -> None:
    links = SlowLinks(
        node_ids=("c",),
        bytes_per_second=rate,
        delay_ms=delay_ms,
        is_shared=is_shared,
        snapshot_bytes=size_bytes if is_snapshot else 0,
    )
    sent_bytes, seconds = catch_up(links, 500, 1 if is_snapshot else size_bytes // 500)
    assert size_bytes <= sent_bytes < 1.05 * size_bytes
    assert size_bytes / seconds >= 0.8 * rate


def test_batches_that_each_take_longer_than_an_election_timeout_are_sent_once() -> None:
    links = SlowLinks(node_ids=("c",), bytes_per_second=MB // 10, delay_ms=25)
    sent_bytes, seconds = catch_up(links, 4, MB)
    assert sent_bytes < 4.1 * MB
    assert seconds < 40 / 0.8


def test_a_slow_disk_is_not_taken_for_a_slow_link() -> None:
    """A sync of `b` takes 15 ticks, and covers what had arrived when it began."""
    node = SoloNode(batches=[batch_of(index, 1, 10_000) for index in range(1, 2001)])
    node.lead()
    node.receive(node.append_reply("b", 2000, hint=(0, 0)))
    syncing = [0]
    for _ in range(40):
        arrived = [m for to, m in node.sent if to == "b" and isinstance(m, Append) and m.batches]
        node.sent.clear()
        ends = [message.batches[-1].last_index for message in arrived]
        for end in syncing:
            node.acknowledge("b", end)
        syncing = ends
        for _ in range(15):
            node.acknowledge("c", 2000)
            node.tick()
    assert node.raft.status().peers[0].match == 2001


def test_a_probe_that_waits_behind_a_large_batch_does_not_replace_the_heartbeat() -> None:
    node = SoloNode(batches=[batch_of(1, 1, MB)])
    node.lead()
    node.receive(node.append_reply("b", 1, hint=(0, 0)))
    node.sent.clear()
    node.tick()
    assert [type(message) for to, message in node.sent if to == "b"] == [Append, Heartbeat]


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(20))
def test_no_promise_is_broken_by_faults_on_slow_links(seed: int) -> None:
    options = msgspec.structs.replace(SimulationOptions.draw(seed), chunk_bytes=4096)
    links = SlowLinks(
        node_ids=("a", "c"),
        bytes_per_second=2 * MB,
        delay_ms=3,
        is_shared=seed % 2 == 0,
        batch_bytes=5000,
        snapshot_bytes=50_000,
    )
    assert Simulation(options, links).run().answered_count > 0


def test_reads_send_no_heartbeats_to_a_busy_member_that_the_majority_does_not_wait_for() -> None:
    node = SoloNode()
    node.lead()
    for peer in "bc":
        node.acknowledge(peer, 1)
    node.propose(bytes(MB))
    node.acknowledge("b", 2)
    for context in range(100):
        node.raft.read_index(context)
        node.run()
        number = node.of_kind(Heartbeat)[-1].round
        node.receive(
            HeartbeatReply(
                cluster_id=GROUP, sender="b", term=1, round=number, semantics_version_max=1
            )
        )
    assert len(node.reads) == 100
    assert sum(to == "c" and isinstance(message, Heartbeat) for to, message in node.sent) < 12
    node.sent.clear()
    node.tick()
    assert [to for to, _ in node.sent] == ["b", "c"]


def sending_a_snapshot() -> SoloNode:
    """Return a leader that has offered `c` a snapshot of 100 chunks of one byte."""
    node = SoloNode([1], chunk_bytes_max=1, inflight_chunks_max=4)
    node.lead()
    node.acknowledge("b", 2)
    node.snapshots.store(node.raft.describe_snapshot(2, b"id", 100), bytes(100))
    node.raft.compact(2)
    node.receive(node.append_reply("c", 1, hint=(0, 0)))
    return node


def offsets_after(node: SoloNode, received_bytes: int, number: int = 0) -> list[int]:
    """Let `c` answer a message of a round; return the chunks that it is sent then."""
    reply = InstallSnapshotReply(
        cluster_id=GROUP,
        sender="c",
        term=node.raft.term,
        index=2,
        snapshot_id=b"id",
        received_bytes=received_bytes,
        round=number,
        semantics_version_max=1,
    )
    return [m.offset_bytes for _, m in node.receive(reply) if isinstance(m, InstallSnapshot)]


def test_the_chunks_in_flight_are_bounded_and_a_repeated_reply_repeats_none() -> None:
    node = sending_a_snapshot()
    sent = [offsets_after(node, received) for received in (0, 1, 2, 3, 3, 4)]
    assert sent == [[0, 1], [2, 3], [4, 5], [6], [], [7]]


def test_a_member_that_drops_chunks_is_sent_them_again_and_fewer_at_a_time() -> None:
    node = sending_a_snapshot()
    for received in (0, 1, 2):
        offsets_after(node, received)
    assert offsets_after(node, 2) == []
    node.tick()
    assert node.of_kind(InstallSnapshot)[-1].data == b""
    assert [offsets_after(node, received, 1) for received in (2, 3)] == [[2, 3], [4]]
    node.tick()
    assert [offsets_after(node, received, 2) for received in (3, 4)] == [[3], [4]]
