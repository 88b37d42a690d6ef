"""`StoreDict` behaves like a dictionary, and keeps its items."""

import os
from concurrent.futures import ThreadPoolExecutor
from json import loads

import pytest

from vaylix_storage import StoreDict, SyncPolicy

MIB = 1024 * 1024


def test_it_answers_like_a_dict_and_keeps_its_items(tmp_path):
    def use(mapping):
        mapping["é"] = {"list": [1, 2.5, "ü"], "large": 2**80}
        mapping.update([("none", None), ("", 0)], gone=1, popped=None)
        del mapping["gone"]
        for method in (mapping.__getitem__, mapping.__delitem__, mapping.pop):
            with pytest.raises(KeyError, match="gone"):
                method("gone")
        return (
            (mapping.pop("popped", 1), mapping.pop("popped", 1), mapping.get("none", 1)),
            (mapping.setdefault("none", 1), mapping.setdefault("new", [])),
            (len(mapping), sorted(mapping), "none" in mapping, "gone" in mapping),
            (None in mapping.values(), ("", 0) in mapping.items()),
        )

    model = {}
    with StoreDict.open(tmp_path, json=True) as stored:
        assert use(stored) == use(model)
    with StoreDict.open(tmp_path, json=True) as stored:
        assert stored == model
        key, value = stored.popitem()
        assert model.pop(key) == value
        assert stored == model
        stored.clear()
        with pytest.raises(KeyError):
            stored.popitem()


@pytest.mark.parametrize(("keys", "expected"), [(str, "é"), (bytes, "é".encode())])
def test_a_text_and_its_utf8_are_one_key(tmp_path, keys, expected):
    with StoreDict.open(tmp_path, keys=keys) as stored:
        stored.update({"é": b"old", "é".encode(): b"new", b"\xff": b""})
        assert dict(stored) == {expected: b"new", b"\xff": b""}


def test_keys_expire_also_during_an_iteration(tmp_path):
    now_ms = 1
    with StoreDict.open(tmp_path, ttl_ms=10, now_ms=lambda: now_ms) as stored:
        stored["a"] = b"v"
        stored.update(b=b"v")
        stored.setdefault("c", b"v")
        stored.set("d", b"v", ttl_ms=20)
        assert [stored.ttl(key) for key in "abcde"] == [10, 10, 10, 20, None]
        values = iter(stored.values())
        assert next(values) == b"v"
        now_ms += 20
        assert list(values) == []
        assert not stored


@pytest.mark.parametrize(
    ("json", "key", "value", "message"),
    [
        (False, 1, b"", "str or bytes"),
        (False, "k", "text", "json=True"),
        (True, "k", b"bytes", "not JSON"),
        (True, "k", float("nan"), "not JSON"),
    ],
)
def test_a_wrong_item_writes_nothing(tmp_path, json, key, value, message):
    with StoreDict.open(tmp_path, json=json) as stored:
        with pytest.raises((TypeError, ValueError), match=message):
            stored.update({"good": 1 if json else b"1", key: value})
        assert not stored


@pytest.mark.parametrize("name", ["json", "keys", "ttl_ms", "unknown"])
def test_a_wrong_option_makes_no_directory(tmp_path, name):
    with pytest.raises(TypeError, match=name):
        StoreDict.open(tmp_path / "data", **{name: "bytes"})
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "text",
    ["NaN", "1e400", "-0", "-0.0", "0.1", "1E2", str(2**70), '"\\ud800"', ' {"a":1,"b":[],"a":2} '],
)
def test_a_value_is_read_as_the_json_module_reads_it(tmp_path, text):
    with StoreDict.open(tmp_path, json=True) as stored:
        stored.store.set(b"k", text.encode())
        assert repr(stored["k"]) == repr(loads(text))


def test_a_value_that_is_not_json_is_not_lost(tmp_path):
    with StoreDict.open(tmp_path, json=True) as stored:
        stored.store.set(b"k", b"\xff")
        with pytest.raises(ValueError, match="'k' is not JSON"):
            stored.pop("k")
        assert stored.store.get(b"k") == b"\xff"


def test_one_thread_wins_setdefault_and_pop(tmp_path):
    with StoreDict.open(tmp_path, json=True) as stored, ThreadPoolExecutor(8) as pool:
        (winner,) = set(pool.map(stored.setdefault, "k" * 8, range(8)))
        assert sorted(pool.map(stored.pop, "k" * 8, [-1] * 8)) == [-1] * 7 + [winner]


@pytest.mark.medium
def test_an_update_may_exceed_an_entry_of_the_log(tmp_path):
    items = {str(number): bytes(MIB) for number in range(3)} | {"large": bytes(15 * MIB)}
    with StoreDict.open(tmp_path) as stored:
        stored.update(items)
        assert stored == items


@pytest.mark.medium
def test_the_directory_stays_below_three_times_the_live_data_plus_32_mib(tmp_path):
    def disk_bytes():
        return sum(file.stat().st_size for file in tmp_path.rglob("*"))

    value = os.urandom(100_000)
    with StoreDict.open(tmp_path, sync_policy=SyncPolicy.BUFFERED) as stored:
        for _ in range(400):
            stored["k"] = value
            assert disk_bytes() < 3 * len(value) + 32 * MIB
    assert disk_bytes() < MIB
