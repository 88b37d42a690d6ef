"""After Ctrl-C a store takes further writes, and its memory agrees with its log."""

import signal
import sys
from contextlib import suppress
from itertools import count

import pytest

from support.shortages import ShortVfs, shortages
from vaylix_storage import Store
from vaylix_storage.errors import DirectoryLockedError, LogPoisonedError
from vaylix_storage.testing import MemoryVfs


def count_twice(store):
    with store.batch() as batch:
        batch.incr(b"a")
        batch.incr(b"b")


def is_interrupted(call, is_the_point, error=KeyboardInterrupt):
    """Raise where Python runs signal handlers, outside of the simulated disk."""

    def profile(frame, event, _):
        module = frame.f_globals["__name__"]
        is_product = module.startswith("vaylix_storage.") and ".testing" not in module
        if is_product and event in ("call", "c_return") and is_the_point(frame):
            raise error

    sys.setprofile(profile)
    try:
        call()
    except error:
        return True
    finally:
        sys.setprofile(None)
    return False


@pytest.fixture(autouse=True)
def small_files(monkeypatch):
    monkeypatch.setattr("vaylix_storage.log._segment.PREALLOCATE_BYTES", 1024)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("compacts", [False, True])
def test_a_write_follows_an_interrupt_at_any_point(monkeypatch, compacts):
    monkeypatch.setattr("vaylix_storage.store._compaction._SLACK_BYTES", 0)

    def interrupt_at(number):
        vfs, points = MemoryVfs(), count(1)
        store = Store.open("/data", vfs=vfs, auto_compact=compacts, now_ms=count(1).__next__)
        store.set(b"expired", b"v", ttl_ms=1)
        is_interrupted(lambda: count_twice(store), lambda _: next(points) == number)
        seen = int(store.get(b"a") or 0)
        assert store.incr(b"b") == seen + 1
        items = store.read_prefix(b"")
        vfs.power_cut()
        assert Store.open("/data", vfs=vfs).read_prefix(b"") == items
        return seen, next(points)

    _, total = interrupt_at(0)
    outcomes = {interrupt_at(number)[0] for number in range(1, total, 1 + total // 300)}
    assert outcomes == {0, 1}


def interrupted_store(vfs):
    store = Store.open("/data", vfs=vfs)
    count_twice(store)
    # The first point after the write to the log. In the compiled build, that follows the sync.
    calls = vfs.call_count
    assert is_interrupted(lambda: count_twice(store), lambda _: vfs.call_count > calls, SystemExit)
    return store


def test_the_directory_stays_locked_after_a_recovery():
    vfs = MemoryVfs()
    assert interrupted_store(vfs).incr(b"a") == 3
    with pytest.raises(DirectoryLockedError):
        Store.open("/data", vfs=vfs)


def test_a_failed_recovery_leaves_a_store_that_only_reads():
    vfs = MemoryVfs()
    store = interrupted_store(vfs)
    vfs.fail_at(vfs.call_count + 1)
    assert store.get(b"a") == b"1"
    with pytest.raises(LogPoisonedError, match="earlier failure"):
        store.incr(b"a")
    store.close()
    assert Store.open("/data", vfs=vfs).get(b"a") == b"2"


def test_a_recovery_that_lacks_a_file_descriptor_is_repeated():
    for shortage in shortages():
        vfs = ShortVfs()
        store = interrupted_store(vfs)
        vfs.shortage = shortage
        assert store.get(b"a") in (b"1", b"2")
        shortage.end()
        assert store.incr(b"a") == 3


@pytest.mark.medium
@pytest.mark.usefixtures("collector_off")
def test_a_last_write_follows_a_real_signal(tmp_path):
    # Not SIGALRM, with which pytest ends a test that hangs.
    before = signal.signal(signal.SIGPROF, signal.default_int_handler)
    try:
        with Store.open(tmp_path) as store:
            for _ in range(20):
                with suppress(KeyboardInterrupt):
                    signal.setitimer(signal.ITIMER_PROF, 0.001)
                    while True:
                        store.incr(b"n")
                last = store.incr(b"n")
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
    with Store.open(tmp_path) as store:
        assert store.get(b"n") == b"%d" % last
