"""An iteration yields the keys of its beginning, each once."""

import cProfile
import tracemalloc
from itertools import chain

import pytest

from vaylix_storage import StoreDict, SyncPolicy

KEYS = sorted(b"%d" % number for number in range(300))
WAYS = {
    "dict": iter,
    "keys": lambda data: iter(data.keys()),
    "items": lambda data: (key for key, _ in data.items()),
    "values": lambda data: iter(data.values()),
    "scan": lambda data: data.store.scan(),
    "pattern": lambda data: data.store.scan(b"?*", count=7),
}


def begun(keys):
    return chain([next(keys)], keys)


@pytest.fixture
def data(tmp_path):
    with StoreDict.open(tmp_path / "data", keys=bytes, sync_policy=SyncPolicy.FLUSH) as data:
        data.update(zip(KEYS, KEYS, strict=True))
        yield data


@pytest.mark.parametrize("way", WAYS)
def test_a_loop_renames_each_key_once(data, way):
    for key in WAYS[way](data):
        assert data.store.rename(key, b"new/" + key)
    assert sorted(data) == [b"new/" + key for key in KEYS]


def test_overwritten_keys_are_yielded_and_added_ones_are_not(data):
    added = [b"new/" + key for key in KEYS]
    first = begun(iter(data))
    data.update(dict.fromkeys(KEYS + added, b""))
    second = begun(iter(data))
    data.store.incr(b"third")
    assert sorted(first) == KEYS
    assert sorted(second) == KEYS + added


def test_restored_keys_are_left_out(data, tmp_path):
    data.store.backup(tmp_path / "dump.json")
    data.store.delete(*KEYS[200:])
    keys = begun(iter(data))
    data.store.restore_backup(tmp_path / "dump.json")
    assert sorted(keys) == KEYS[:200]


def test_a_loop_that_overwrites_or_clears_does_not_copy_all_keys(data):
    data.clear()
    data.update((key.ljust(1000), b"") for key in KEYS)
    keys = data.store.scan(count=1)
    tracemalloc.start()
    try:
        for _ in range(150):
            data[next(keys)] = b"v"
        data.clear()
        before = tracemalloc.get_traced_memory()[0]
        del keys
        assert before - tracemalloc.get_traced_memory()[0] < 20_000
    finally:
        tracemalloc.stop()


@pytest.mark.medium
@pytest.mark.parametrize("pattern", [None, b"1*"])
def test_a_scan_makes_no_call_for_a_key_that_it_need_not_examine(data, pattern):
    data.update((b"other/%d" % number, b"") for number in range(30_000))
    profile = cProfile.Profile(builtins=False)
    keys = profile.runcall(list, data.store.scan(pattern))
    assert len(keys) == (111 if pattern else len(data))
    # Python 3.15 counts built-in functions all the same; their `code` is a name.
    calls = sum(each.callcount for each in profile.getstats() if not isinstance(each.code, str))
    # The generator is resumed for each key that it yields.
    assert calls - len(keys) < len(data)


def test_expired_keys_are_left_out_before_they_are_freed(tmp_path):
    now_ms = [1_700_000_000_000]
    with StoreDict.open(tmp_path / "data", ttl_ms=5, now_ms=lambda: now_ms[0]) as data:
        data.update((b"%d" % number, b"") for number in range(1000))
        data.set("lasting", b"", ttl_ms=6)
        now_ms[0] += 5
        assert list(data) == ["lasting"]
