"""The time of batches and reads: it never goes back, and follows no wall clock that jumps."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import vaylix_protocol as vtp
from support.backends import OF_TEST, Backend
from vaylix_node.internal.system.clock import TimeKeeper
from vaylix_server.interfaces import StorageRequest
from vaylix_server.state.machine import SEMANTICS_VERSION, encode_semantics_version
from vaylix_server.testing import WireClient, serve_in_memory
from vaylix_storage import Batch, BatchKind
from vaylix_storage.backend import Storage, memory_storage

TEN_YEARS_MS = 3650 * 86_400_000
METRIC = "vaylix.server.clock.offset.ms"


class Clocks:
    def __init__(self, wall: int = 1_000_000, elapsed: int = 0) -> None:
        self.wall = wall
        self.elapsed = elapsed

    def keeper(self, start_ms: int = 0) -> TimeKeeper:
        return TimeKeeper(
            wall_ms=lambda: self.wall,
            elapsed_ms=lambda: self.elapsed,
            start_ms=start_ms,
        )

    def advance(self, milliseconds: int, *, wall: int | None = None) -> None:
        self.elapsed += milliseconds
        self.wall += milliseconds if wall is None else wall


def test_follows_the_wall_clock() -> None:
    clocks = Clocks()
    keeper = clocks.keeper()
    clocks.advance(10)
    assert keeper.now() == 1_000_010


def test_starts_at_the_newest_time_of_the_log_when_the_wall_clock_is_behind() -> None:
    clocks = Clocks()
    keeper = clocks.keeper(start_ms=5_000_000)
    assert keeper.now() == 5_000_000
    clocks.advance(100)
    assert keeper.now() == 5_000_100


def test_goes_on_at_rate_one_while_the_wall_clock_is_set_far_back() -> None:
    clocks = Clocks()
    keeper = clocks.keeper()
    clocks.advance(1000, wall=-500_000)
    assert keeper.now() == 1_001_000
    clocks.advance(1000)
    assert keeper.now() == 1_002_000


@pytest.mark.parametrize("step_ms", [60_000, 45_000, -45_000, -60_000])
@pytest.mark.parametrize("pause_ms", [1, 250, 10_000])
def test_slews_by_one_percent_towards_a_step_of_up_to_a_minute(step_ms: int, pause_ms: int) -> None:
    clocks = Clocks()
    keeper = clocks.keeper()
    clocks.wall += step_ms
    assert keeper.now() == 1_000_000
    assert keeper.offset_ms == step_ms
    for _ in range(10_000 // pause_ms):
        clocks.advance(pause_ms)
        keeper.now()
    assert keeper.now() == (1_010_100 if step_ms > 0 else 1_009_900)
    clocks.advance(7_000_000)
    assert keeper.now() == clocks.wall, "it stops at the wall clock"


def test_ignores_a_longer_step_until_it_has_lasted_five_minutes() -> None:
    clocks = Clocks()
    keeper = clocks.keeper()
    clocks.wall += 60_001
    assert keeper.now() == 1_000_000
    assert keeper.is_far_off
    assert keeper.offset_ms == 60_001
    clocks.advance(299_999)
    assert keeper.now() == 1_299_999
    clocks.advance(1)
    assert keeper.now() == 1_360_001
    assert keeper.offset_ms == 0
    assert not keeper.is_far_off


def test_forgets_a_step_that_was_taken_back() -> None:
    clocks = Clocks()
    keeper = clocks.keeper()
    clocks.wall += 3_600_000
    keeper.now()
    clocks.advance(200_000, wall=-3_400_000)
    assert keeper.now() == 1_200_000
    assert not keeper.is_far_off
    clocks.wall += 3_600_000
    clocks.advance(200_000)
    assert keeper.now() == 1_400_000, "the second jump has its own five minutes"


@pytest.mark.parametrize(
    ("behind_ms", "is_far_off"), [(2_000, False), (2_001, True), (60_001, True)]
)
def test_says_how_far_the_wall_clock_is_behind_the_log_from_the_start_on(
    behind_ms: int, *, is_far_off: bool
) -> None:
    clocks = Clocks()
    keeper = clocks.keeper(start_ms=1_000_000 + behind_ms)
    for _ in range(2):
        assert keeper.offset_ms == -behind_ms
        assert keeper.is_far_off == is_far_off
        clocks.advance(10)
        keeper.now()
    clocks.wall += behind_ms
    keeper.now()
    assert keeper.offset_ms == 0
    assert not keeper.is_far_off


@pytest.mark.medium
@given(st.lists(st.tuples(st.integers(0, 100_000), st.integers(-29_000, 29_000)), max_size=40))
def test_gains_at_most_one_percent_whatever_small_steps_the_wall_clock_makes(
    steps: list[tuple[int, int]],
) -> None:
    clocks = Clocks()
    keeper = clocks.keeper()
    before = keeper.now()
    for elapsed, offset in steps:
        clocks.advance(elapsed)
        clocks.wall = 1_000_000 + clocks.elapsed + offset
        now = keeper.now()
        assert now <= before + elapsed + elapsed // 100 + 1
        before = now


@pytest.mark.medium
@given(
    st.lists(st.tuples(st.integers(0, 400_000), st.integers(-10_000_000, 10_000_000)), max_size=40)
)
def test_never_goes_back_and_loses_at_most_one_percent(steps: list[tuple[int, int]]) -> None:
    clocks = Clocks(wall=100_000_000)
    keeper = clocks.keeper()
    before = keeper.now()
    for elapsed, wall in steps:
        clocks.advance(elapsed, wall=wall)
        now = keeper.now()
        assert now >= before + max(0, elapsed - elapsed // 100 - 1)
        before = now


def written_at(time_ms: int) -> Backend:
    """Return a backend whose log was begun when a clock said `time_ms`."""

    def open_storage(request: StorageRequest) -> Storage:
        del request
        storage = memory_storage()
        batch = Batch.create(
            first_index=1,
            count=1,
            term=0,
            kind=BatchKind.SEMANTICS,
            timestamp_ms=time_ms,
            payload=encode_semantics_version(SEMANTICS_VERSION),
        )
        storage.log.append((batch,))
        return storage

    return Backend(open_storage)


async def entries(client: WireClient, command: vtp.Command) -> dict[str, str]:
    reply = await client.ask(command)
    assert isinstance(reply, vtp.Entries), reply
    return {key.decode(): value.decode() for key, value in reply.pairs}


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


async def test_a_log_that_is_ahead_of_the_wall_clock_is_reported_everywhere(tmp_path: Path) -> None:
    ahead = written_at(wall_ms() + TEN_YEARS_MS)
    async with serve_in_memory(tmp_path, OF_TEST, extra_plugins=[ahead]) as server:
        warnings = [line for line in server.output.getvalue().split("\n") if "clock" in line]
        client = await server.login()
        assert await client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        health = await entries(client, vtp.Health())
        metrics = await entries(client, vtp.Metrics())
        info = await entries(client, vtp.Info())
        prom = await client.ask(vtp.MetricsProm())
    (warning,) = warnings
    assert warning.startswith("[WARN] [server.startup] clock_offset_ms: -3153")
    assert "begin a new log" in warning, "the remedy"
    assert (health["status"], health["ready"]) == ("ready", "true"), "it serves correctly"
    assert health["reason"].startswith("clock_offset_ms: -3153")
    assert info["replication.reason"].startswith("clock_offset_ms: -3153")
    # The offset shrinks only if the wall clock is set while the test runs.
    assert int(metrics[METRIC]) == pytest.approx(TEN_YEARS_MS, abs=60_000)
    assert int(info[f"metrics.{METRIC}"]) == pytest.approx(TEN_YEARS_MS, abs=60_000)
    assert isinstance(prom, vtp.Value)
    assert b"\n# TYPE vaylix_server_clock_offset_ms gauge\n" in prom.data
    assert b"\nvaylix_server_clock_offset_ms 3153" in prom.data


async def test_an_offset_below_a_minute_is_reported_and_needs_no_new_log(tmp_path: Path) -> None:
    ahead = written_at(wall_ms() + 59_000)
    async with serve_in_memory(tmp_path, OF_TEST, extra_plugins=[ahead]) as server:
        assert "approaches it" in server.output.getvalue()
        assert "begin a new log" not in server.output.getvalue()
        client = await server.login()
        assert (await entries(client, vtp.Health()))["reason"].startswith("clock_offset_ms: -")
        assert 2_000 < int((await entries(client, vtp.Metrics()))[METRIC]) < 60_000


async def test_a_log_that_is_slightly_ahead_is_not_reported(tmp_path: Path) -> None:
    ahead = written_at(wall_ms() + 1_500)
    async with serve_in_memory(tmp_path, OF_TEST, extra_plugins=[ahead]) as server:
        assert "clock" not in server.output.getvalue()
        client = await server.login()
        assert (await entries(client, vtp.Health()))["reason"] == "none"
        assert METRIC not in await entries(client, vtp.Metrics())
