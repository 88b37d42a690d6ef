"""FOLLOW sends every change once and in order, or else a reset."""

from __future__ import annotations

import asyncio
from copy import copy
from dataclasses import replace

import pytest
from msgspec.structs import astuple

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages, until
from support.streams import Stream
from vaylix_protocol import Ok
from vaylix_protocol.follow import Cursor, RecordType, Subscription
from vaylix_server.access import AccessState
from vaylix_server.settings import Settings
from vaylix_server.streams import hub, topics
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Keyspace

OPEN = Settings(disable_auth=True)
PASSWORD = "a long password 1"
PUT, DELETE, EXPIRE, RENEW = map(RecordType, range(1, 5))
UNCOMPRESSED = vtp.ConnectionSettings(compression=vtp.Compression.NONE)


def prefix(name: bytes = b"p/", **options) -> Subscription:
    return Subscription(name, is_prefix=True, **options)


def key(name: bytes, **options) -> Subscription:
    return Subscription(name, is_prefix=False, **options)


def expire(name: bytes, ms: int) -> vtp.Atomic:
    return vtp.Atomic((), (vtp.ExpireMs(name, ms),))


async def follow(server, *wishes) -> Stream:
    return await Stream(await server.handshake(UNCOMPRESSED), *wishes).until_current()


async def resume(client, stream: Stream) -> Stream:
    wish = prefix(after=stream.mirror.cursor)
    return await Stream(client, wish, mirrors=stream.mirrors).until_current()


async def until_marked(stream: Stream, writer, name: bytes = b"p/mark") -> None:
    """Return when the first subscription has all that was written before."""
    await writer.ask(vtp.Set(name, b"mark"))
    mirror = stream.mirror
    await stream.until(lambda: name in mirror.items and not mirror.is_listing)
    del mirror.items[name]
    mirror.changes = [each for each in mirror.changes if each[1] != name]


async def test_each_subscription_gets_a_listing_and_then_its_changes(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        writer = await server.handshake()
        await writer.ask(vtp.MSet(((b"p", b"0"), (b"p/a", b"0"), (b"p/ab", b"0"), (b"q", b"0"))))
        stream = await follow(server, prefix(), key(b"p/a"), prefix(b"q", lists=False))
        assert [list(each.items) for each in stream.mirrors] == [[b"p/a", b"p/ab"], [b"p/a"], []]
        writes = vtp.Set(b"p/a", b"1"), vtp.Del((b"p/a", b"p", b"p/x")), expire(b"p/ab", 30)
        await writer.ask_all(writes)
        await stream.until(lambda: not stream.mirror.items)
        of_key = [(PUT, b"p/a", b"1"), (DELETE, b"p/a", None)]
        of_prefix = [*of_key, (RENEW, b"p/ab", None), (EXPIRE, b"p/ab", None)]
        assert [each.changes for each in stream.mirrors] == [of_prefix, of_key, []]
        stream.client.send(vtp.Get(b"q"))
        assert await stream.until_end() == Ok()
        assert await stream.client.receive() == vtp.Value(b"0")


async def test_a_listing_of_any_size_is_of_one_moment_while_keys_change(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        writer, names = await server.handshake(), [b"p/%05d" % n for n in range(12_000)]
        for start in range(0, len(names), 200):
            await writer.ask(vtp.MSet(tuple((name, b"0") for name in names[start : start + 200])))
        stream = Stream(await server.handshake(), prefix())
        listing, count = asyncio.create_task(stream.until_current()), 0
        while not listing.done():
            count += 1
            await writer.ask(vtp.MSet(((names[0], b"%d" % count), (names[-1], b"%d" % count))))
        values = (await listing).mirror.values
        assert (len(values), values[names[0]]) == (len(names), values[names[-1]])
        assert values[names[0]] != b"0"


async def test_a_listing_that_awaits_the_index_gets_beats_without_a_cursor(tmp_path, monkeypatch):
    async with serve_in_memory(tmp_path, OPEN) as server:
        callbacks, index = [], server.server.services.index
        with monkeypatch.context() as patch:
            patch.setattr(index, "when_ready", callbacks.append)
            stream = Stream(await server.handshake(), prefix())
            await stream.until(lambda: stream.part_count == 3)
        assert (stream.mirror.is_listing, stream.mirror.cursor) == (True, None)
        index.when_ready(*callbacks)
        await stream.until_current()


async def test_a_cursor_resumes_and_any_other_is_reset_and_counted(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        writer, metrics = await server.handshake(), server.server.services.metrics
        stream = await follow(server, prefix())
        assert metrics.streams_open == 1
        stream.client.close()
        await writer.ask_all([vtp.Set(b"p/a", b"1"), vtp.Set(b"p/a", b"2")])
        stream = await resume(await server.handshake(), stream)
        await until_marked(stream, writer)
        assert stream.mirror.changes == [(PUT, b"p/a", b"1"), (PUT, b"p/a", b"2")]
        assert (stream.mirror.reset_count, metrics.stream_resets, metrics.streams_open) == (1, 0, 1)
        source, revision, time_ms = astuple(stream.mirror.cursor)
        cursors = Cursor(source ^ 1, revision, time_ms), Cursor(source, *[2**64 - 1] * 2)
        other = await follow(server, *(prefix(after=each) for each in cursors))
        assert [(each.reset_count, len(each.items)) for each in other.mirrors] == [(1, 2)] * 2
        assert metrics.stream_resets == 2


@pytest.mark.parametrize("cause", ["clear", "snapshot"])
async def test_a_change_without_records_resets(tmp_path, cause):
    async with serve_in_memory(tmp_path, OPEN) as server:
        writer, write_path = await server.handshake(), server.server.services.write_path
        await writer.ask(vtp.Set(b"p/a", b"1"))
        stream = await follow(server, prefix())
        if cause == "clear":
            await writer.ask(vtp.Clear())
        else:
            state = copy(write_path._machine)
            state.access, state.keyspace = AccessState(), Keyspace()
            state.keyspace.enable_revisions()
            state.keyspace.table.revision = stream.mirror.cursor.revision + 1
            write_path.replace_state(state)
        await stream.until(lambda: stream.mirror.reset_count == 2 and not stream.mirror.is_listing)
        assert stream.mirror.items == {}


async def test_renewals_wait_for_the_beat_which_keeps_a_quiet_cursor_usable(tmp_path):
    async with serve_in_memory(tmp_path, replace(OPEN, watch_history_bytes=100_000)) as server:
        writer = await server.handshake()
        await writer.ask(vtp.Set(b"p/a", b"1"))
        stream = await follow(server, prefix())
        for n in range(50):
            await writer.ask(expire(b"p/a", 100_000 + n))
        await stream.until(lambda: len(stream.mirror.changes) == 50)
        assert stream.part_count < 25
        for _ in range(300):
            await writer.ask(vtp.Set(b"other", b"v" * 1000))
        stream.client.send(vtp.Ping())
        await stream.until_end()
        stream = await resume(await server.handshake(), stream)
        assert stream.mirror.reset_count == 1


@pytest.mark.medium
@pytest.mark.parametrize(
    ("size_bytes", "history_bytes"), [(4000, 1 << 24), (4000, 1 << 18), (100_000, 1 << 24)]
)
async def test_a_client_that_does_not_read_takes_bounded_memory_and_misses_nothing(
    tmp_path, size_bytes, history_bytes
):
    settings = replace(OPEN, watch_history_bytes=history_bytes)
    async with serve_in_memory(tmp_path, settings) as server:
        writer, services = await server.handshake(), server.server.services
        slow, quick = [await follow(server, prefix(), prefix(b"q/")) for _ in "12"]
        slow.client.transport.pause_reading()
        values = {b"p/%d" % n: bytes([n]) * size_bytes for n in range(200)}
        for name, value in values.items():
            assert await writer.ask(vtp.Set(name, value)) == Ok()
        await until_marked(quick, writer)
        held_bytes = max(each.status().waiting_bytes for each in services.clients.values())
        assert 0 < held_bytes < 256 * 1024
        assert services.budget.connections.total_bytes >= held_bytes
        slow.client.transport.resume_reading()
        await until_marked(slow, writer)
        assert slow.mirror.values == quick.mirror.values == values
        is_lost = history_bytes < 200 * size_bytes < 1 << 24
        assert (slow.mirror.reset_count, quick.mirror.reset_count) == (1 + is_lost, 1)
        assert is_lost or slow.mirror.changes == quick.mirror.changes


async def test_large_values_wait_for_the_throttle(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        writer, services = await server.handshake(), server.server.services
        services.budget.throttle.threshold_bytes = 1
        streams = [await follow(server, prefix()) for _ in range(8)]
        for stream in streams:
            stream.client.transport.pause_reading()
        assert await writer.ask(vtp.Set(b"p/a", value := b"v" * 200_000)) == Ok()

        async def filled() -> int:
            return len(services.budget.connections.sizes)

        assert await until(filled) < 8
        await follow(server, key(b"small"))
        assert await filled() < 8
        for stream in streams:
            stream.client.transport.resume_reading()
        for stream in streams:
            await stream.until(lambda stream=stream: stream.mirror.changes)
            assert stream.mirror.changes == [(PUT, b"p/a", value)]


async def test_too_many_large_values_reset_only_their_followers(tmp_path, monkeypatch):
    monkeypatch.setattr(topics, "UPDATE_BYTES_MAX", 30_000)
    async with serve_in_memory(tmp_path, OPEN) as server:
        writer, stream = await server.handshake(), await follow(server, prefix(), prefix(b"q/"))
        large = {b"p/%d" % n: b"v" * 20_000 for n in range(3)}
        await writer.ask(vtp.MSet((*large.items(), (b"q/a", b"1"))))
        await until_marked(stream, writer)
        found = [(each.reset_count, each.values) for each in stream.mirrors]
        assert found == [(2, large), (1, {b"q/a": b"1"})]


async def test_records_are_cut_to_the_frames_of_the_client(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        writer = await server.handshake()
        small = await server.handshake(vtp.ConnectionSettings(max_frame_bytes=4096))
        stream = await Stream(small, prefix()).until_current()
        await writer.ask(vtp.Set(b"p/a", value := bytes(range(256)) * 200))
        await until_marked(stream, writer)
        assert stream.mirror.values == {b"p/a": value}


@pytest.mark.parametrize(
    ("change", "codes"),
    [
        (vtp.RevokePermission("read", "p/*", "r"), ["SRV-017", None]),
        (vtp.DropUser("ann"), [vtp.ErrorCode.AUTH_REQUIRED.code] * 2),
        (vtp.AlterUserPassword("ann", PASSWORD + "2"), [vtp.ErrorCode.AUTH_REQUIRED.code] * 2),
    ],
)
async def test_nothing_is_sent_that_follows_the_loss_of_a_right(tmp_path, change, codes):
    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        grants = [vtp.GrantPermission("read", each, "r") for each in ("p/*", "q")]
        users = vtp.CreateUser("ann", PASSWORD), vtp.CreateRole("r"), vtp.GrantRole("r", "ann")
        await admin.ask_all([*users, *grants])
        wishes = prefix(), key(b"q"), prefix(b"q"), key(b"r")
        stream = await Stream(await server.login("ann", PASSWORD), *wishes).until_current()
        assert [each.refusal.code for each in stream.mirrors[2:]] == ["SRV-017"] * 2
        await admin.ask_all([change, vtp.Set(b"p/secret", b"1"), vtp.Set(b"q", b"1")])
        first, second = stream.mirrors[:2]
        await stream.until(lambda: first.refusal and (second.refusal or second.changes))
        assert [each.refusal and each.refusal.code for each in (first, second)] == codes
        assert first.changes == []
        anonymous = await server.handshake()
        assert (await anonymous.ask(vtp.Follow(wishes))).code == vtp.ErrorCode.AUTH_REQUIRED.code


async def test_bad_input_gets_its_limit_and_a_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr(hub, "SUBSCRIPTIONS_MAX", 300)
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        assert "another connection" in (await client.ask(vtp.Follow((key(b"k"),) * 257))).message
        stream = await follow(server, key(b"k" * 1025), *[key(b"k")] * 255)
        assert "--max-key-bytes" in stream.mirror.refusal.message
        assert "more than 300" in (await client.ask(vtp.Follow((key(b"k"),) * 46))).message
        await follow(server, *[key(b"k")] * 45)
        await follow(server, *[key(b"k")] * 4)


@pytest.mark.parametrize("setting", [{"watch_history_bytes": 0}, {"audit_commands": True}])
async def test_health_lists_it_only_where_it_is_served(tmp_path, setting):
    for name, settings in ("with", OPEN), ("without", replace(OPEN, **setting)):
        async with serve_in_memory(tmp_path / name, settings) as server:
            client = await server.handshake()
            listed = dict((await client.ask(vtp.Health())).pairs)[b"extensions"].split(b",")
            assert (b"follow" in listed) == (name == "with")
            if name == "without":
                assert "use WAIT" in (await client.ask(vtp.Follow((prefix(),)))).message


async def test_it_is_served_in_maintenance_and_refused_in_a_transaction(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        client = await server.handshake()
        replies = await client.ask_all([vtp.Multi(), vtp.Follow((prefix(),)), vtp.Discard()])
        assert replies[1].code == "SRV-016"
        assert await client.ask(vtp.MaintenanceOn()) == Ok()
        assert (await follow(server, prefix())).mirror.refusal is None


async def test_the_default_history_shrinks_with_the_memory_limit(tmp_path):
    async with serve_in_memory(tmp_path, replace(OPEN, max_memory_bytes=1 << 28)) as server:
        assert server.server.services.write_path._machine.history.size_bytes == 1 << 23


async def test_a_shutdown_ends_it(tmp_path):
    async with serve_in_memory(tmp_path, OPEN) as server:
        stream = await follow(server, prefix())
    assert (await stream.until_end()).code == "SRV-037"


@pytest.mark.medium
async def test_a_cursor_moves_between_nodes_without_gap_or_repeat(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, *others = await cluster.roles()
        stream = await Stream(await leader.connect(), prefix()).until_current()
        expected = []
        for number, node in enumerate([*others, leader] * 2):
            stream.client.close()
            name = b"p/%d" % number
            await leader.client.ask_all([vtp.Set(name, b"1"), expire(name, 1 + 30 * (number % 2))])
            expected += [(PUT, name, b"1"), (RENEW, name, None), (EXPIRE, name, None)]
            stream = await resume(await node.connect(), stream)
            await stream.until(lambda mirror=stream.mirror: not mirror.items)
        await leader.stop()
        new, other = await cluster.roles()
        stream = await resume(await other.connect(), stream)
        await until_marked(stream, new.client)
        assert (stream.mirror.changes, stream.mirror.reset_count) == (expected, 1)


@pytest.mark.medium
async def test_an_idle_member_ticks_seldom_until_a_write_or_a_near_expiry(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        stream = await Stream(await follower.connect(), prefix()).until_current()
        housekeeping = follower.server._housekeeping

        async def is_idle() -> bool:
            return housekeeping._is_idle

        await until(is_idle)
        await stream.until_current()
        await leader.ask(vtp.Atomic((), (vtp.Set(b"p/a", b"1"), vtp.ExpireMs(b"p/a", 500))))
        await stream.until(lambda: stream.mirror.changes)
        is_stored = b"p/a" in follower.server.services.keyspace.table
        assert not (is_stored and housekeeping._may_idle())
        await stream.until(lambda: not stream.mirror.items)
        await until(is_idle)


@pytest.mark.medium
@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
async def test_a_node_without_a_majority_ends_its_streams(tmp_path, monkeypatch, position):
    async with LocalCluster(tmp_path) as cluster:
        node = (await cluster.roles())[position]
        stream = await Stream(await node.connect(), prefix()).until_current()
        lose_messages(monkeypatch, node, lambda _: True)
        assert (await stream.until_end()).code == "SRV-037"
        assert (await node.ask(vtp.Follow((prefix(),)))).code == "SRV-037"
