"""The collector leaves large containers alone while they are held, and goes on afterwards."""

from __future__ import annotations

import gc
import weakref
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_protocol import Ok
from vaylix_server.snapshots import gc_tuning, snapshotter
from vaylix_server.snapshots.gc_tuning import GcPause, tune_gc
from vaylix_server.state.sections import StateSnapshot
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Keyspace
from vaylix_storage.commands import Set
from vaylix_storage.logical_backup import (
    BackupHeader,
    DocumentWriter,
    SortedIterator,
    backup_chunks,
)

# Python 3.14.0 to 3.14.4, whose collector has no third threshold.
IS_INCREMENTAL = gc.get_threshold()[2] == 0


def collects_old_ones() -> bool:
    return gc.get_threshold()[1] < 1_000_000


class ManualLoop:
    """Runs one timer in virtual time."""

    now = 0.0

    def time(self) -> float:
        return self.now

    def call_later(self, delay, callback, *arguments) -> None:
        self._timer = self.now + delay, callback, arguments

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self._timer[0] <= end:
            self.now, callback, arguments = self._timer
            callback(*arguments)


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def loop(monkeypatch):
    thresholds, callbacks = gc.get_threshold(), gc.callbacks[:]
    monkeypatch.setattr(gc_tuning, "thread_time", lambda: 0.0)
    yield ManualLoop()
    gc.set_threshold(*thresholds)
    gc.callbacks[:] = callbacks


def test_an_old_cycle_is_freed_within_ten_seconds(loop) -> None:
    tune_gc(loop)
    cycle = Cycle()
    loop.advance(30)
    cycle = weakref.ref(cycle)
    loop.advance(9)
    assert cycle() is not None
    loop.advance(1)
    assert cycle() is None


def test_a_full_collection_follows_within_a_second_when_many_objects_survive(loop) -> None:
    def full_count() -> int:
        return gc.get_stats()[2]["collections"]

    tune_gc(loop)
    before = full_count()
    survivors = [[] for _ in range(2 * gc_tuning._YOUNG_MAX)]
    loop.advance(1)
    assert full_count() == before
    survivors += [[] for _ in range(30 * gc_tuning._YOUNG_MAX)]
    loop.advance(1)
    assert full_count() == before + 1
    loop.advance(5)
    assert full_count() == before + 1


def test_a_full_collection_waits_for_the_end_of_a_pause(loop) -> None:
    tune_gc(loop)
    cycle = Cycle()
    loop.advance(10)
    with GcPause():
        cycle = weakref.ref(cycle)
        loop.advance(60)
        assert cycle() is not None
    loop.advance(1)
    assert cycle() is None


def test_the_survivors_of_a_slow_collection_are_not_visited_again(loop, monkeypatch) -> None:
    tune_gc(loop)
    survivor = Cycle()
    loop.advance(10)
    assert any(each is survivor for each in gc.get_objects())
    monkeypatch.setattr(gc_tuning, "thread_time", count().__next__)
    loop.advance(10)
    assert not any(each is survivor for each in gc.get_objects())
    later = weakref.ref(Cycle())
    loop.advance(10)
    assert later() is None


def test_a_snapshot_during_the_start_does_not_undo_the_tuning(loop) -> None:
    with GcPause():
        tune_gc(loop)
        assert not collects_old_ones()
    assert collects_old_ones()
    young_max, _, old_max = gc.get_threshold()
    assert young_max == gc_tuning._YOUNG_MAX
    assert IS_INCREMENTAL or old_max > 1_000_000


async def test_an_embedded_server_keeps_the_settings_of_its_application(tmp_path: Path) -> None:
    before, own = gc.get_threshold(), Cycle()
    async with serve_in_memory(tmp_path) as server:
        assert await (await server.login()).ask(vtp.Save()) == Ok()
        assert gc.get_threshold() == before
        assert any(each is own for each in gc.get_objects())


def test_contexts_overlap() -> None:
    pause, before = GcPause(), gc.get_threshold()
    with pause:
        with pause:
            assert not collects_old_ones()
            assert (gc.get_threshold()[0] > before[0]) == IS_INCREMENTAL
            assert gc.get_threshold()[0] != before[0]
        assert not collects_old_ones()
    assert gc.get_threshold() == before


def test_the_contexts_of_two_servers_may_end_in_any_order() -> None:
    before = gc.get_threshold()
    with ExitStack() as first:
        first.enter_context(GcPause())
        with GcPause():
            first.close()
            assert not collects_old_ones()
    assert gc.get_threshold() == before


async def test_old_containers_are_left_alone_during_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[bool] = []

    class Watched(StateSnapshot):
        def next_chunk(self) -> tuple[str, bytes, int] | None:
            seen.append(collects_old_ones())
            return super().next_chunk()

    monkeypatch.setattr(snapshotter, "StateSnapshot", Watched)
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(vtp.Save()) == Ok()
        assert seen
        assert not any(seen)
        assert collects_old_ones()


@pytest.mark.medium
def test_what_a_backup_holds_is_collected_in_small_parts() -> None:
    """A million keys are a thousand lists: collected together, a stall of 50 ms."""
    # The native table holds its sorted runs in no lists.
    keyspace = Keyspace(native=False)
    for start in range(0, 300_000, 1000):
        keys = range(start, start + 1000)
        keyspace.apply([Set(b"%d" % key, b"v") for key in keys], 1, want_results=False)
    visited: list[int] = []

    def note(phase: str, info: dict[str, int]) -> None:
        # The incremental collector reports its young collections as generation 1.
        if phase == "start" and info["generation"] < 2:
            young = gc.get_objects(generation=0)
            visited.append(sum(len(part) for part in young if isinstance(part, list)))

    writer = DocumentWriter(BackupHeader(created_at_ms=1, source_sequence=1))
    # What other tests have left is not to be counted.
    gc.collect()
    gc.callbacks.append(note)
    try:
        with GcPause():
            for _ in backup_chunks(writer, SortedIterator(keyspace.begin_iteration(), 1)):
                pass
    finally:
        gc.callbacks.remove(note)
    if IS_INCREMENTAL:
        assert not visited
    else:
        assert sum(visited) > 300_000
        assert max(visited) < 150_000
