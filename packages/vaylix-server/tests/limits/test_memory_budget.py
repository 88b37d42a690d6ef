"""The buffers of all connections and the reservations of services share one budget."""

from __future__ import annotations

import asyncio
import random

import pytest

import vaylix_protocol as vtp
from vaylix_server.connections.flow_control import OUT_BYTES_MAX
from vaylix_server.limits import throttle
from vaylix_server.limits.budget import Budget, budget_bytes
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

MIB = 1024 * 1024
PLAIN = Settings(disable_auth=True, disable_compression=True)
EVICTED = b"vaylix.server.connection.memory.evicted.count"


class Connection:
    def __init__(self):
        self.reasons = []
        self.size_bytes = 0
        self.is_idle = False

    def held_bytes(self):
        return self.size_bytes

    def awaits_client(self):
        return self.is_idle

    def evict(self, reason):
        self.reasons.append(reason)


async def turns(count=20):
    for _ in range(count):
        await asyncio.sleep(0)


async def waiting(budget, size_bytes):
    task = asyncio.create_task(budget.acquire(size_bytes))
    await turns()
    assert not task.done()
    return task


@pytest.mark.parametrize(
    ("limit", "expected"), [(None, 512 * MIB), (1, 32 * MIB), (4096 * MIB, 1024 * MIB)]
)
def test_the_budget_follows_the_memory_limit(limit, expected):
    assert budget_bytes(limit) == expected


async def test_reservations_are_granted_in_order_and_a_huge_one_alone():
    budget = Budget(100)
    assert budget.try_acquire(60)
    huge, small = await waiting(budget, 500), await waiting(budget, 1)
    assert not budget.try_acquire(1)
    budget.release(60)
    await huge
    assert not small.done()
    budget.release(500)
    await small
    assert (budget.try_acquire(100), budget.try_acquire(99)) == (False, True)


@pytest.mark.parametrize("is_granted", [False, True])
async def test_a_cancelled_reservation_holds_nothing_and_blocks_nobody(is_granted):
    budget = Budget(100)
    assert budget.try_acquire(60)
    cancelled, later = await waiting(budget, 100), await waiting(budget, 40)
    if is_granted:
        budget.release(60)
    cancelled.cancel()
    await later
    assert budget.reserved_bytes == (40 if is_granted else 100)


async def test_reservations_get_what_connections_leave_and_at_least_a_quarter():
    budget, idle = Budget(100), Connection()
    budget.note_buffers(idle, 75)
    assert [budget.try_acquire(size) for size in (20, 5, 1)] == [True, True, False]
    later = await waiting(budget, 75)
    budget.note_buffers(idle, 0)
    await later
    assert not idle.reasons


async def test_only_the_connection_that_holds_the_most_is_evicted():
    budget, (first, largest, last) = Budget(100), (Connection() for _ in range(3))
    for connection, size in ((first, 20), (largest, 30), (last, 25)):
        budget.note_buffers(connection, size)
    assert not largest.reasons
    budget.note_buffers(last, 26)
    budget.note_buffers(first, 49)
    assert [len(each.reasons) for each in (first, largest, last)] == [0, 1, 0]


@pytest.mark.parametrize(("stall_seconds", "size"), [(0, 40), (3600, 15)])
async def test_connections_without_progress_are_evicted_before_a_larger_one(
    monkeypatch, stall_seconds, size
):
    monkeypatch.setattr(throttle, "STALL_SECONDS", stall_seconds)
    budget, (working, tiny, *stalled) = Budget(100), [Connection() for _ in range(9)]
    for connection in (tiny, *stalled):
        connection.is_idle = True
        budget.note_buffers(connection, 1 if connection is tiny else 10)
    budget.note_buffers(working, size)
    assert working.reasons == tiny.reasons == []
    assert "made no progress" in stalled[0].reasons[0]


@pytest.mark.parametrize("limit", [None, "STALL_SECONDS", "PERMIT_IDLE_SECONDS", "PERMIT_SECONDS"])
async def test_a_delay_ends_when_the_other_connection_is_done_or_out_of_time(monkeypatch, limit):
    for name in ("STALL_SECONDS", "PERMIT_IDLE_SECONDS", "PERMIT_SECONDS"):
        monkeypatch.setattr(throttle, name, 0 if name == limit else 3600)
    budget, first, resumed = Budget(100 * MIB), Connection(), asyncio.Event()
    first.size_bytes, first.is_idle = 50 * MIB, limit != "PERMIT_SECONDS"
    budget.note_buffers(first, first.size_bytes)
    assert not budget.throttle.delays(first, pytest.fail)
    assert budget.throttle.delays(Connection(), resumed.set)
    if limit is None:
        budget.note_buffers(first, 0)
    await resumed.wait()
    assert not first.reasons


async def test_connections_without_a_login_do_not_crowd_out_a_user():
    budget, user, others = Budget(100), Connection(), [Connection() for _ in range(20)]
    budget.note_buffers(user, 50)
    for connection in others:
        budget.note_buffers(connection, 5, has_login=False)
    assert (user.reasons, sum(not each.reasons for each in others)) == ([], 5)


@pytest.fixture
def small_budget(monkeypatch, whole_runs):
    """Connections may hold 750 000 bytes."""
    monkeypatch.setattr("vaylix_server.app.composition.budget_bytes", lambda _: 1_000_000)
    # So that the order of evictions does not depend on the speed of the machine.
    monkeypatch.setattr(throttle, "STALL_SECONDS", 3600)
    monkeypatch.setattr(throttle, "PERMIT_IDLE_SECONDS", 0)


def frame(client, command, number=1):
    return client.connection.send_request(number.to_bytes(16, "big"), command)


@pytest.mark.usefixtures("small_budget")
async def test_the_largest_unfinished_request_is_evicted_and_the_others_complete(tmp_path):
    async with serve_in_memory(tmp_path, PLAIN) as server, asyncio.timeout(20):
        clients = [await server.handshake() for _ in range(4)]
        sizes = (200_000, 250_000, 200_000, 200_000)
        frames = [frame(c, vtp.Set(b"k", bytes(n))) for c, n in zip(clients, sizes, strict=True)]
        for client, whole in zip(clients, frames, strict=True):
            client.send_bytes(whole[:-1])
        await clients.pop(1).closed.wait()
        del frames[1]
        for client, whole in zip(clients, frames, strict=True):
            client.send_bytes(whole[-1:])
            assert await client.receive() == vtp.Ok()
        assert server.server.services.budget.connections.total_bytes == 0
        assert dict((await clients[0].ask(vtp.Metrics())).pairs)[EVICTED] == b"1"
        assert "exceed 750000 bytes, and this connection held the most" in server.output.getvalue()


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(vtp.Set(b"k", bytes(50_000)), id="compressed values"),
        pytest.param(vtp.MSet(((b"ab", b"cd"),) * 256), id="many small keys"),
    ],
)
async def test_open_transactions_count_until_they_end(tmp_path, command):
    async with serve_in_memory(tmp_path) as server, asyncio.timeout(20):
        first, second = await server.login(), await server.login()
        for client in (first, second):
            await client.ask_all([vtp.Multi(), *[command] * 10])
            assert await client.ask(vtp.Discard()) == vtp.Ok()
        await first.ask_all([vtp.Multi(), *[command] * 12])
        await second.ask_all([vtp.Multi(), *[command] * 8])
        await first.closed.wait()
        assert not isinstance(await second.ask(vtp.Exec()), vtp.ErrorReply)


@pytest.mark.usefixtures("small_budget")
async def test_decoded_requests_that_wait_count(tmp_path):
    async with serve_in_memory(tmp_path) as server, asyncio.timeout(20):
        client = await server.login()
        await client.ask(vtp.Set(b"k", random.Random(1).randbytes(200_000)))
        client.transport.pause_reading()
        commands = [*[vtp.Get(b"k")] * 2, *[vtp.Set(b"l", bytes(200_000))] * 10]
        client.send_bytes(b"".join(frame(client, each, n) for n, each in enumerate(commands)))
        await client.closed.wait()


@pytest.mark.usefixtures("small_budget")
async def test_replies_that_nobody_reads_are_bounded_within_one_turn_of_the_loop(tmp_path):
    async with serve_in_memory(tmp_path, PLAIN) as server, asyncio.timeout(20):
        reader, *clients = [await server.handshake() for _ in range(31)]
        metrics, value = server.server.services.metrics, bytes(OUT_BYTES_MAX)
        await reader.ask(vtp.Set(b"k", value))
        for client in clients:
            client.transport.pause_reading()
            client.send(vtp.Get(b"k"))
        await turns(1)
        # Two fit, and one eviction is more than a quarter of the budget.
        assert metrics.fast_path_reads == 3
        while metrics.connections_evicted < 28:
            await asyncio.sleep(0.001)
        assert await reader.ask(vtp.Exists(b"k")) == vtp.Bool(True)


async def test_a_batch_returns_a_bounded_amount_of_large_values(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.connections.value_gate.VALUE_BYTES_MAX", 2 * OUT_BYTES_MAX)
    async with serve_in_memory(tmp_path, PLAIN) as server, asyncio.timeout(20):
        clients, value = [await server.handshake() for _ in range(10)], bytes(OUT_BYTES_MAX)
        await clients[0].ask(vtp.Set(b"large", value))
        metrics = server.server.services.metrics
        for client in clients:
            pipeline = (vtp.Incr(b"n"), vtp.Get(b"large"), vtp.Ping())
            client.send_bytes(b"".join(frame(client, each, n) for n, each in enumerate(pipeline)))
        await turns(1)
        assert metrics.reads_behind_writes == 2
        for number, client in enumerate(clients, 1):
            replies = [await client.receive() for _ in range(3)]
            assert replies == [vtp.Integer(number), vtp.Value(value), vtp.Value(b"PONG")]
