"""Items, sums and guarded batches of a store, and directories from before revisions."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from vaylix_storage import Batch, BatchKind, Engine, EngineOptions, Store, StoreItem, StoreSum
from vaylix_storage.commands import Set, encode_commands
from vaylix_storage.errors import BatchError, ConflictError, LogClosedError, NotAnIntegerError
from vaylix_storage.keyspace._results import PREFIX_KEYS_MAX
from vaylix_storage.testing import MemoryVfs

PATH = Path("/data")
NOW = 1_700_000_000_000
RELEASED_MARKER = msgspec.msgpack.encode(["vaylix store", 1])


def open_store(vfs: MemoryVfs) -> Store:
    return Store.open(PATH, vfs=vfs, now_ms=lambda: NOW)


@pytest.fixture
def store() -> Iterator[Store]:
    with open_store(MemoryVfs()) as store:
        yield store


def set_if_unchanged(store: Store, value: bytes, *items: StoreItem) -> None:
    with store.batch() as batch:
        batch.set(items[0].key, value)
        for item in items:
            batch.check(item)


def test_an_item_has_value_revision_and_time_to_live(store: Store) -> None:
    assert store.read(b"k") == StoreItem(b"k", None, 0, None)
    store.set(b"k", b"v", ttl_ms=500)
    assert store.read(b"k") == StoreItem(b"k", b"v", NOW * 1024, store.ttl(b"k"))


def test_a_prefix_is_literal_sorted_and_of_any_size(store: Store) -> None:
    keys = [b"a*%d" % number for number in range(PREFIX_KEYS_MAX + 1)]
    with store.batch() as batch:
        for key in (*keys, b"a", b"ab"):
            batch.set(key, b"v")
    assert [item.key for item in store.read_prefix(b"a*")] == sorted(keys)


def test_the_first_read_of_a_prefix_builds_an_index_that_writes_keep_current() -> None:
    now_ms = [NOW]
    with Store.open(PATH, vfs=MemoryVfs(), now_ms=lambda: now_ms[0]) as store:
        with store.batch() as batch:
            for number in range(1100):
                batch.set(b"%d" % number, b"v")
        assert len(store.read_prefix(b"1")) == 211
        assert store._core.keyspace.table.index.is_complete
        store.delete(b"999")
        store.set(b"99a", b"new")
        store.expire(b"990", 1)
        now_ms[0] += 1
        expected = [b"99", *(b"%d" % number for number in range(991, 999)), b"99a"]
        assert store.read_prefix(b"99") == store.read_many(*expected)


def test_add_returns_the_sum_and_keeps_the_time_to_live(store: Store) -> None:
    assert store.add(b"n", 5, ttl_ms=500) == StoreSum(5, 500)
    with store.batch() as batch:
        batch.add(b"n", -7, ttl_ms=9)
    assert batch.results == (StoreSum(-2, 500),)
    store.set(b"n", b"007")
    with pytest.raises(NotAnIntegerError):
        store.add(b"n", 1)


def test_a_conflict_carries_the_present_items_and_writes_nothing(store: Store) -> None:
    store.set(b"k", b"same")
    items = store.read_many(b"absent", b"k")
    store.delete(b"k")
    store.set(b"k", b"same")
    sequence = store.sequence
    with pytest.raises(ConflictError, match="b'k' has changed") as caught:
        set_if_unchanged(store, b"new", *items)
    assert (store.get(b"absent"), store.sequence) == (None, sequence)
    assert list(caught.value.items) == store.read_many(b"absent", b"k")
    assert pickle.loads(pickle.dumps(caught.value)).items == caught.value.items
    set_if_unchanged(store, b"new", *caught.value.items)
    assert store.get(b"absent") == b"new"


def test_a_batch_of_checks_only_compares(store: Store) -> None:
    def check(item: StoreItem) -> None:
        with store.batch() as batch:
            batch.check(item)

    item, sequence = store.read(b"k"), store.sequence
    check(item)
    assert store.sequence == sequence
    store.set(b"k", b"v")
    with pytest.raises(ConflictError):
        check(item)


def test_threads_that_retry_after_a_conflict_count_exactly(store: Store) -> None:
    def count(_: int) -> None:
        item = store.read(b"n")
        while True:
            try:
                return set_if_unchanged(store, b"%d" % (int(item.value or 0) + 1), item)
            except ConflictError as conflict:
                (item,) = conflict.items

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, range(200)))
    assert store.get(b"n") == b"200"


def test_wrong_calls_are_refused(store: Store) -> None:
    calls: list[tuple[Callable[[], object], type[Exception]]] = [
        (lambda: store.read("k"), TypeError),
        (lambda: store.read_prefix("k"), TypeError),
        (lambda: store.add(b"n", 1.0), TypeError),
        (lambda: store.add(b"n", True), TypeError),
        (lambda: store.add(b"n", 2**63), ValueError),
        (lambda: store.add(b"n", 1, ttl_ms=-1), ValueError),
        (lambda: store.batch().check(b"k"), TypeError),
        (lambda: store.batch().check(StoreItem(b"k", None, -1, None)), ValueError),
        (lambda: store.batch().check(store.read(b"k")), BatchError),
        (lambda: (store.close(), store.read(b"k")), LogClosedError),
    ]
    for call, error in calls:
        with pytest.raises(error):
            call()


def open_engine(vfs: MemoryVfs) -> Engine:
    return Engine.open(PATH, vfs=vfs, provider=None, options=EngineOptions(), now_ms=NOW)


@pytest.fixture
def released() -> MemoryVfs:
    """A directory as a store without revisions leaves it."""
    vfs = MemoryVfs()
    engine = open_engine(vfs)
    entries = (64, RELEASED_MARKER), (BatchKind.KEYSPACE, encode_commands([Set(b"k", b"old")]))
    for index, (kind, payload) in enumerate(entries, 1):
        batch = Batch.create(
            first_index=index, count=1, term=0, kind=kind, timestamp_ms=NOW, payload=payload
        )
        engine.log.append([batch])
    engine.log.sync()
    engine.close()
    return vfs


def test_a_directory_keeps_its_released_form_until_it_is_written_to(released: MemoryVfs) -> None:
    with open_store(released) as store:
        assert store.read(b"k") == StoreItem(b"k", b"old", 1, None)
        assert store.snapshot().index == store.sequence == 2
    engine = open_engine(released)
    reader = engine.open_snapshot()
    assert list(reader.chunks()) == [
        ("store", RELEASED_MARKER),
        ("keyspace", msgspec.msgpack.encode([[134, {b"k": [b"old", 1, 0]}]])),
    ]
    reader.close()
    engine.close()


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_the_first_write_to_a_released_directory_has_a_revision(
    released: MemoryVfs, *, has_snapshot: bool
) -> None:
    store = open_store(released)
    if has_snapshot:
        store.snapshot()
    old = store.read(b"k")
    set_if_unchanged(store, b"new", old)
    released.power_cut()
    with open_store(released) as store:
        assert store.read(b"k") == StoreItem(b"k", b"new", NOW * 1024, None)
        with pytest.raises(ConflictError):
            set_if_unchanged(store, b"stale", old)


@pytest.mark.parametrize("is_dumped_while_ahead", [True, False])
@pytest.mark.parametrize("ahead_ms", [86_400_000, 2**44])
def test_revisions_grow_from_a_store_whose_clock_was_ahead_to_one_with_its_dump(
    ahead_ms: int, *, is_dumped_while_ahead: bool
) -> None:
    vfs, dump, clock = MemoryVfs(), Path("/dump.json"), [NOW + ahead_ms]
    with Store.open(Path("/old"), vfs=vfs, now_ms=lambda: clock[0]) as old:
        for _ in range(3):
            old.set(b"k", b"v")
        clock[0] = clock[0] if is_dumped_while_ahead else NOW
        old.backup(dump)
        seen = [old.read(b"k").revision]
    with open_store(vfs) as new:
        new.restore_backup(dump)
        seen.append(new.read(b"k").revision)
        new.snapshot()
    with open_store(vfs) as new:
        new.set(b"k", b"w")
        seen.append(new.read(b"k").revision)
    assert seen == sorted(set(seen))
