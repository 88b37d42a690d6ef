"""Expiry in a store whose wall clock was wrong."""

import time

import pytest

from vaylix_storage import Store

NOW = 1_700_000_000_000
DAY = 86_400_000


def open_at(path, now_ms):
    return Store.open(path, now_ms=lambda: now_ms)


@pytest.fixture
def ahead(tmp_path):
    """Return a store that was written a day ahead, and has a key for 5 s from NOW."""
    open_at(tmp_path, NOW + DAY).close()
    with open_at(tmp_path, NOW) as store:
        store.set(b"k", b"v", ttl_ms=5000)
    return tmp_path


def test_lifetimes_run_after_a_clock_was_ahead(ahead):
    now_ms = NOW
    with Store.open(ahead, now_ms=lambda: now_ms) as store:
        now_ms += 4999
        assert store.ttl(b"k") == 1
        now_ms += 1
        assert store.get(b"k") is None


def test_lifetimes_run_between_programs_that_only_read(ahead):
    for elapsed_ms, left_ms in ((2000, 3000), (4000, 1000), (5000, None), (0, None)):
        with open_at(ahead, NOW + elapsed_ms) as store:
            assert store.ttl(b"k") == left_ms


def test_the_time_around_a_step_of_the_system_clock_counts(tmp_path, monkeypatch):
    with Store.open(tmp_path) as store:
        with monkeypatch.context() as patch:
            ahead_ns = time.time_ns() + DAY * 10**6
            patch.setattr(time, "time_ns", lambda: ahead_ns)
            store.set(b"short", b"v", ttl_ms=10)
            store.set(b"long", b"v", ttl_ms=DAY // 2)
        time.sleep(0.02)
        assert list(store.scan()) == [b"long"]


def test_a_busy_store_catches_up_after_the_system_clock_steps_back(tmp_path, monkeypatch):
    elapsed_ms, step_ms = 1, 0
    monkeypatch.setattr(time, "time_ns", lambda: (NOW + elapsed_ms + step_ms) * 10**6)
    monkeypatch.setattr(time, "clock_gettime_ns", lambda _: elapsed_ms * 10**6)
    with Store.open(tmp_path) as store:
        store.set(b"k", b"v", ttl_ms=DAY)
        step_ms, left_ms = -200, DAY
        for _ in range(3000):
            elapsed_ms += 7
            before_ms, left_ms = left_ms, store.ttl(b"k")
            assert 0 <= before_ms - left_ms <= 7
        assert left_ms == DAY - (elapsed_ms - 1 + step_ms)


def test_the_correction_of_a_late_clock_expires_nothing(tmp_path):
    with open_at(tmp_path, NOW) as store:
        store.set(b"k", b"v", ttl_ms=5000)
    for now_ms, left_ms in ((0, 5000), (100, 4900), (NOW, 4800), (NOW + 1000, 4000)):
        with open_at(tmp_path, now_ms) as store:
            assert store.ttl(b"k") == left_ms
    assert not (tmp_path / "clock-offset").exists()


@pytest.mark.parametrize(
    "days", [(0, -9000, -100, 0), (2, 0, -9000, 0)], ids=["in two steps", "after a lead"]
)
def test_a_correction_of_the_system_clock_between_runs_expires_nothing(tmp_path, monkeypatch, days):
    for run, day in enumerate(days):
        monkeypatch.setattr(time, "time_ns", lambda day=day: (NOW + day * DAY) * 10**6)
        with Store.open(tmp_path) as store:
            if run == 0:
                store.set(b"k", b"v", ttl_ms=DAY)
            assert store.get(b"k") == b"v"


def test_a_pause_counts_while_the_system_clock_is_behind(tmp_path):
    open_at(tmp_path, time.time_ns() // 10**6 + DAY).close()
    with Store.open(tmp_path) as store:
        store.set(b"k", b"v", ttl_ms=10)
    time.sleep(0.02)
    with Store.open(tmp_path) as store:
        assert store.get(b"k") is None


@pytest.mark.filterwarnings("ignore:unclosed store")
@pytest.mark.parametrize(("is_closed", "last_step_ms"), [(True, 1), (False, 60_001)])
def test_a_key_that_expired_in_a_long_run_of_reads_stays_expired(ahead, is_closed, last_step_ms):
    now_ms = NOW
    store = Store.open(ahead, now_ms=lambda: now_ms)
    store.set(b"k", b"v", ttl_ms=DAY + 1)
    for _ in range(4):
        now_ms += DAY // 4
        assert store.get(b"k") == b"v"
    now_ms += last_step_ms
    assert store.get(b"k") is None
    if is_closed:
        store.close()
    del store
    with open_at(ahead, NOW) as store:
        assert store.get(b"k") is None


@pytest.mark.parametrize(
    "damage", [lambda _: b"", lambda content: b"9" + content[1:]], ids=["empty", "digit"]
)
def test_a_damaged_offset_is_ignored(ahead, damage):
    file = ahead / "clock-offset"
    file.write_bytes(damage(file.read_bytes()))
    with open_at(ahead, NOW + 1000) as store:
        assert store.ttl(b"k") == 5000


def test_reads_work_when_the_offset_cannot_be_saved(ahead):
    (ahead / "clock-offset.tmp").mkdir()
    with open_at(ahead, NOW + 1000) as store:
        assert store.ttl(b"k") == 4000
