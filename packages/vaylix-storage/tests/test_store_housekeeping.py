"""Memory and disk of a store follow its live keys."""

import errno
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pytest

from vaylix_storage import RealVfs, RetentionPolicy, Store, SyncPolicy
from vaylix_storage.errors import LogPoisonedError
from vaylix_storage.testing import MemoryVfs, SimulatedCrash

MIB = 1024 * 1024
LARGE = os.urandom(MIB)


class Clock:
    now_ms = 1_700_000_000_000

    def __call__(self):
        return self.now_ms


def open_store(path, **options):
    return Store.open(path, sync_policy=SyncPolicy.BUFFERED, **options)


def disk_bytes(path):
    return sum(file.stat().st_size for file in path.rglob("*") if file.is_file())


def keys_in_memory(store):
    return store._core.keyspace.table.entry_count


def add_sessions(store, clock):
    with store.batch() as batch:
        for number in range(2000):
            batch.set(b"%d/%d" % (clock.now_ms, number), b"v", ttl_ms=1000)
    clock.now_ms += 1000


def test_batches_and_their_replay_free_as_many_keys_as_they_add(tmp_path):
    clock = Clock()
    with open_store(tmp_path, now_ms=clock) as store:
        for _ in range(3):
            add_sessions(store, clock)
        assert keys_in_memory(store) == 2000
    with open_store(tmp_path, now_ms=clock) as store:
        assert keys_in_memory(store) == 2000


def test_a_read_frees_some_expired_keys_and_a_snapshot_all(tmp_path):
    clock = Clock()
    with open_store(tmp_path, now_ms=clock) as store:
        add_sessions(store, clock)
        store.get(b"other")
        assert keys_in_memory(store) == 1500
        store.snapshot()
    with open_store(tmp_path, now_ms=clock) as store:
        assert keys_in_memory(store) == 0


def test_a_removed_directory_stops_writes_but_not_a_backup(tmp_path):
    clock = Clock()
    with open_store(tmp_path / "data", now_ms=clock) as store:
        store.set(b"k", b"v")
        shutil.rmtree(tmp_path / "data")
        clock.now_ms += 1000
        for _ in range(2):
            with pytest.raises(LogPoisonedError, match="removed or replaced"):
                store.set(b"k", b"lost")
        store.backup(tmp_path / "dump.json")
    with open_store(tmp_path / "data") as store:
        store.restore_backup(tmp_path / "dump.json")
        assert store.get(b"k") == b"v"


@pytest.mark.medium
@pytest.mark.parametrize("ending", ["clear", "delete", "expiry"])
def test_the_directory_shrinks_with_the_live_data(tmp_path, ending):
    clock, keys = Clock(), [b"%d" % number for number in range(34)]
    with open_store(tmp_path, auto_compact=True, now_ms=clock) as store:
        for key in keys:
            store.set(key, LARGE, ttl_ms=1000)
        assert not list(tmp_path.glob("snapshots/*")), "there was no garbage"
        store.snapshot()
        if ending == "clear":
            store.clear()
        elif ending == "delete":
            store.delete(*keys)
        else:
            clock.now_ms += 1000
            store.close()
        assert disk_bytes(tmp_path) < 5 * MIB


@pytest.mark.medium
def test_concurrent_writers_do_not_outrun_the_compaction(tmp_path):
    def rewrite(key):
        for number in range(25):
            store.set(key, b"%d" % number + LARGE)
            with suppress(FileNotFoundError):
                sizes.append(disk_bytes(tmp_path))

    keys, sizes = [b"a", b"b", b"c"], []
    with open_store(tmp_path, auto_compact=True) as store, ThreadPoolExecutor(3) as pool:
        list(pool.map(rewrite, keys))
    assert max(sizes) < (3 * 3 + 32) * MIB
    with open_store(tmp_path) as store:
        assert store.get_many(*keys) == [b"24" + LARGE] * 3


def test_history_stays_until_a_program_asks_for_compaction(tmp_path):
    with open_store(tmp_path / "data") as store:
        store.set(b"k", LARGE)
        sequence = store.sequence
        store.clear()
        store.snapshot()
    assert Store.restore_to_point(tmp_path / "data", tmp_path / "past", sequence=sequence)
    open_store(tmp_path / "data", auto_compact=True).close()
    assert disk_bytes(tmp_path / "data") < MIB / 10


@pytest.mark.medium
def test_runs_without_a_close_leave_a_small_directory(tmp_path):
    for number in range(1, 11):
        store = open_store(tmp_path, auto_compact=True)
        assert store.incr(b"runs") == number
        store._core.engine.abandon()
        assert disk_bytes(tmp_path) < 16 * MIB


@pytest.mark.medium
def test_short_runs_leave_few_segments(tmp_path):
    for number in range(1, 25):
        with open_store(tmp_path, auto_compact=True) as store:
            assert store.incr(b"runs") == number
            assert store.recovery.segment_count <= 17


@pytest.mark.medium
def test_a_failed_compaction_fails_no_write_and_is_repeated_later(tmp_path, caplog):
    class FullVfs(RealVfs):
        def create(self, path):
            if path.parent.name == "snapshots" and is_full:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().create(path)

    is_full = True
    with open_store(tmp_path, auto_compact=True, vfs=FullVfs()) as store:
        for _ in range(14):
            assert store.set(b"k", LARGE)
        (message,) = caplog.messages
        assert "No space left" in message
        is_full = False
        for _ in range(5):
            store.set(b"k", LARGE)
        assert disk_bytes(tmp_path) < 10 * MIB


@pytest.mark.medium
def test_a_power_cut_at_any_step_of_a_compaction_loses_nothing():
    for step in count(1):
        vfs = MemoryVfs()
        store = Store.open("/data", auto_compact=True, vfs=vfs)
        store.set(b"k", LARGE)
        store.set(b"k", b"last")
        vfs.crash_at(vfs.call_count + step)
        with suppress(SimulatedCrash):
            store.close()
            break
        vfs.power_cut()
        assert Store.open("/data", vfs=vfs).get(b"k") == b"last"
    assert step > 20


def test_wrong_options_make_no_directory(tmp_path):
    with pytest.raises(ValueError, match="keeps no history"):
        Store.open(tmp_path / "data", auto_compact=True, retention=RetentionPolicy())
    with pytest.raises(TypeError, match="auto_compact is a bool"):
        Store.open(tmp_path / "data", auto_compact="no")
    assert not list(tmp_path.iterdir())
