"""A follower begins a snapshot after it has accepted that of the leader, and before its install."""

import asyncio
import threading

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages
from support.nodes import until
from vaylix_node.internal.member import Member

pytestmark = pytest.mark.medium

SMALL_LOG = {"wal_segment_size_bytes": 65_536, "wal_retain_segments": 0, "snapshot_retain": 1}
KEY_COUNT = 20


def key_count(node):
    return node.server.services.keyspace.table.entry_count


async def leave_behind(cluster, monkeypatch):
    """Return a follower that needs a snapshot, and a function that lets it receive one.

    That function calls its argument at the moment at which the follower accepts the snapshot.
    """
    leader, behind, other = await cluster.roles()
    # As for a member that lags too far.
    monkeypatch.setattr(
        Member,
        "_broadcast_min_match_index",
        lambda member: member._release_log_before(member.driver.status.raft.commit),
    )
    assert await leader.ask(vtp.Set(b"0", b"old")) == vtp.Ok()
    await until(lambda: key_count(behind))
    receive = Member.receive
    lose_messages(monkeypatch, behind, lambda _: True)
    for node in (leader, other):
        for number in range(KEY_COUNT):
            assert await leader.ask(vtp.Set(b"%d" % number, bytes(10_000))) == vtp.Ok()
        node.server.services.cluster.tick()
        assert await node.ask(vtp.Save()) == vtp.Ok()

    async def receive_snapshot(on_accept):
        member, results = behind.server.services.cluster, []
        member.on_snapshot_received = lambda _: results.append(on_accept(member._driver))
        monkeypatch.setattr(Member, "receive", receive)
        await until(lambda: results)

    return behind, receive_snapshot


async def test_a_save_is_refused_as_one_to_repeat_and_reports_no_problem(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, **SMALL_LOG) as cluster:
        follower, receive_snapshot = await leave_behind(cluster, monkeypatch)
        lock, disk = follower.server.services.snapshotter._iteration_lock, threading.Event()
        try:
            # The SAVE waits as it does behind a dump.
            async with lock.exclusive():
                save = asyncio.ensure_future(follower.ask(vtp.Save()))
                await until(lambda: lock._lock._waiters)
                await receive_snapshot(lambda driver: driver.between_batches(disk.wait))
            refusal = await save
        finally:
            disk.set()
        assert refusal.code == "SRV-037"
        assert "a snapshot of the leader; try again" in refusal.message
        await until(lambda: key_count(follower) == KEY_COUNT)
        assert await follower.ask(vtp.Save()) == vtp.Ok()
        assert "snapshot_failed" not in follower.output.getvalue()


async def test_a_stop_is_clean_and_the_next_start_catches_up(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, **SMALL_LOG) as cluster:
        follower, receive_snapshot = await leave_behind(cluster, monkeypatch)
        await receive_snapshot(lambda driver: driver.stop())
        await follower.stop()
        assert not follower.server.has_failed
        await follower.start()
        await until(lambda: key_count(follower) == KEY_COUNT)
