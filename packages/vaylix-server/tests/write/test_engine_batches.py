"""Batches for a data engine: their bounds, their halving, and the time that they see."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_server.interfaces import Change, EngineKeys, EngineView, TrackedChange
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, WireClient, serve_in_memory
from vaylix_server.write.engine.batch import BATCH_BYTES_MAX
from vaylix_server.write.engine.clock import REPORT_INTERVAL_MS, SKEW_MS_MAX, EngineClock
from vaylix_storage import Entry

WITH_ENGINE = Settings(data_engine="in-memory", data_engine_url="anywhere", disable_auth=True)

pytestmark = pytest.mark.usefixtures("whole_runs")


async def pipelined(client: WireClient, commands: Sequence[vtp.Command]) -> list[vtp.Reply]:
    """Send the commands in one write, so that they are one run."""
    client.send_bytes(b"".join(client.connection.send_request(bytes(16), c) for c in commands))
    return [await client.receive() for _ in commands]


class Recording(MemoryEngine):
    """Records the keys of each transaction."""

    accepts_engine_keys = True

    def __init__(self) -> None:
        super().__init__()
        self.asked: list[Sequence[bytes]] = []

    async def read(self, keys: Sequence[bytes]) -> EngineView:
        self.asked.append(keys)
        return await super().read(keys)

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        self.asked.append(keys)
        await super().transact(keys, change)


class FetchingAll(Recording):
    """It does not inherit `accepts_engine_keys`."""


@pytest.mark.parametrize(
    ("kind", "value_bytes_max", "sizes"),
    [
        (Recording, 512 * 1024, [256, 256, 128]),
        (FetchingAll, 1024, [256, 256, 128]),
        (FetchingAll, 512 * 1024, [128] * 5),
    ],
)
async def test_a_pipeline_is_cut_into_batches_by_its_keys(
    tmp_path: Path, kind: type[Recording], value_bytes_max: int, sizes: list[int]
) -> None:
    engine = kind()
    groups = [tuple(b"%d:%d" % (group, n) for n in range(128)) for group in range(5)]
    engine.entries = {key: Entry(b"v", 1, 0) for n, keys in enumerate(groups) for key in keys[:n]}
    settings = replace(WITH_ENGINE, max_value_bytes=value_bytes_max)
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as server:
        replies = await pipelined(await server.handshake(), [vtp.Del(keys) for keys in groups])
    assert replies == [vtp.CountReply(n) for n in range(5)]
    assert list(map(len, engine.asked)) == sizes


async def test_slow_writes_make_the_next_batches_smaller_until_they_are_quick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, loop = Recording(), asyncio.get_running_loop()
    time, transact = loop.time, engine.transact

    async def slow_at_first(keys: Sequence[bytes], change: Change) -> None:
        await transact(keys, change)
        monkeypatch.setattr(loop, "time", lambda: time() + 20 * min(len(engine.asked), 4))

    monkeypatch.setattr(engine, "transact", slow_at_first)
    settings = replace(WITH_ENGINE, replication_ack_timeout_ms=60_000)
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as server:
        writes = [vtp.Set(b"%d" % number, b"v") for number in range(960)]
        assert await pipelined(await server.handshake(), writes) == [vtp.Ok()] * len(writes)
    assert list(map(len, engine.asked)) == [256, 128, 64, 32, 32, 64, 128, 256]


async def test_a_pipeline_on_one_key_is_cut_by_its_commands(tmp_path: Path) -> None:
    engine = Recording()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        replies = await pipelined(await server.handshake(), [vtp.Incr(b"n")] * 257)
    assert replies == [vtp.Integer(n) for n in range(1, 258)]
    assert len(engine.asked) == 2


async def test_large_requests_of_several_clients_are_cut_by_their_bytes(tmp_path: Path) -> None:
    engine, value = Recording(), bytes(BATCH_BYTES_MAX // 4 - 100)
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        clients = [await server.handshake() for _ in range(10)]
        await asyncio.gather(*(c.ask(vtp.Set(b"%d" % n, value)) for n, c in enumerate(clients)))
    assert len(engine.entries) == 10
    assert max(map(len, engine.asked)) == 4


async def test_a_transaction_beyond_the_bound_stays_whole(tmp_path: Path) -> None:
    engine = Recording()
    deletes = [vtp.Del(tuple(b"%d:%d" % (group, n) for n in range(200))) for group in range(2)]
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        await pipelined(await server.handshake(), [vtp.Multi(), *deletes, vtp.Exec()])
    assert list(map(len, engine.asked)) == [400]


async def test_only_values_that_commands_use_are_asked_for(tmp_path: Path) -> None:
    engine = Recording()
    commands = [
        vtp.Del((b"del", b"both")),
        vtp.Exists(b"exists"),
        vtp.Ttl(b"ttl"),
        vtp.Set(b"set", b"1"),
        vtp.Incr(b"both"),
        vtp.Get(b"get"),
    ]
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        await pipelined(await server.handshake(), commands)
    (keys,) = engine.asked
    assert set(keys.without_value) == {b"del", b"exists", b"ttl", b"set"}


async def test_a_store_that_has_not_opted_in_itself_gets_a_plain_list(tmp_path: Path) -> None:
    class Derived(Recording):
        pass

    engine = Derived()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        await (await server.handshake()).ask(vtp.Del((b"a",)))
    assert engine.asked == [[b"a"]]
    assert not isinstance(engine.asked[0], EngineKeys)


class Contended(MemoryEngine):
    """Every transaction on more than two keys conflicts."""

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        while len(keys) > 2:
            change(await self.read(keys))
        await super().transact(keys, change)


async def test_a_batch_that_keeps_conflicting_is_halved_and_keeps_its_order(tmp_path: Path) -> None:
    engine = Contended()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.handshake()
        commands = [vtp.Incr(b"%d" % (n % 5)) for n in range(15)]
        *counts, page = await pipelined(client, [*commands, vtp.Scan(0)])
        assert counts == [vtp.Integer(1 + n // 5) for n in range(15)]
        assert len(page.keys) == 5
        assert dict((await client.ask(vtp.Health())).pairs)[b"status"] == b"ready"


class Hanging(MemoryEngine):
    """Reports its progress, and hangs before or in the commit."""

    is_in_commit = False

    async def transact(self, keys: Sequence[bytes], change: TrackedChange) -> None:
        change(self._view(keys))
        change.mark_uncommitted()
        if self.is_in_commit:
            change.mark_committing()
        await asyncio.Event().wait()


@pytest.mark.parametrize(("is_in_commit", "code"), [(False, "SRV-003"), (True, "SRV-005")])
async def test_a_timeout_leaves_the_outcome_unknown_only_in_the_commit(
    tmp_path: Path, is_in_commit: bool, code: str
) -> None:
    engine = Hanging()
    engine.is_in_commit = is_in_commit
    settings = replace(WITH_ENGINE, replication_ack_timeout_ms=200)
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as server:
        assert (await (await server.handshake()).ask(vtp.Set(b"a", b"1"))).code == code


def test_an_abandoned_change_cannot_commit() -> None:
    change = TrackedChange(lambda _: {b"a": None})
    change(EngineView({}, 1))
    change.mark_uncommitted()
    change.abandon()
    with pytest.raises(TimeoutError):
        change.mark_committing()
    assert not change.may_have_committed


class Drifting(MemoryEngine):
    ahead_ms = 0

    def _view(self, keys: Sequence[bytes]) -> EngineView:
        view = super()._view(keys)
        return EngineView(view.entries, view.now_ms + self.ahead_ms)


async def test_one_wrong_reading_of_the_clock_does_not_stick(tmp_path: Path) -> None:
    engine = Drifting()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.handshake()
        await client.ask_all([vtp.Set(b"lock", b"held"), vtp.Expire(b"lock", 600)])
        engine.ahead_ms = 3_600_000
        await client.ask(vtp.Get(b"other"))
        engine.ahead_ms = 0
        assert await client.ask(vtp.Get(b"lock")) == vtp.Value(b"held")
        assert "the clock of --data-engine in-memory went back by 3" in server.output.getvalue()


def test_time_holds_for_late_replies_and_small_skew_and_follows_a_larger_step() -> None:
    steps: list[int] = []
    clock = EngineClock(steps.append)
    assert clock.observe(50_000, 0, 0) == 50_000
    assert clock.observe(0, 0, 0) == 50_000
    assert clock.observe(47_000 - SKEW_MS_MAX, 0, 3000) == 50_000
    assert steps == []
    assert clock.observe(49_999 - SKEW_MS_MAX, 3000, 3000) == 49_999 - SKEW_MS_MAX
    assert steps == [SKEW_MS_MAX + 1]


def test_a_clock_that_keeps_going_back_is_reported_at_intervals() -> None:
    steps: list[int] = []
    clock = EngineClock(steps.append)
    for now_ms in range(0, REPORT_INTERVAL_MS + 1, 1000):
        clock.observe(9000, now_ms, now_ms)
        assert clock.observe(1000, now_ms, now_ms) == 1000
    assert steps == [8000, 8000]
