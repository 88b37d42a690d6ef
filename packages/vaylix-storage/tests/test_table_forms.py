"""The native table equals the one in Python, also when allocations fail, and is small."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import Any

import msgspec
import pytest

from vaylix_storage import Entry, Keyspace, KeyspaceDump, load_keyspace_chunk
from vaylix_storage.errors import CorruptionError
from vaylix_storage.keyspace._entry import make_entry
from vaylix_storage.keyspace._forms import IS_NATIVE, new_table
from vaylix_storage.keyspace._table import Table, shard_of

pytestmark = pytest.mark.skipif(
    not IS_NATIVE, reason="the native module is not built here, or VAYLIX_PURE is set"
)

U64_MAX = 2**64 - 1
CROWDED = 7


@cache
def crowd() -> list[bytes]:
    """Keys of one shard. CRC is linear: the XOR of three of equal length is another one."""
    rng = random.Random(0)
    keys = (key for key in iter(lambda: rng.randbytes(4), None) if shard_of(key) == CROWDED)
    first = int.from_bytes(next(keys))
    numbers = {first}
    while len(numbers) < 2048:
        other = int.from_bytes(next(keys))
        numbers |= {number ^ first ^ other for number in numbers}
    return [number.to_bytes(4) for number in sorted(numbers)]


@contextmanager
def failing(after: int) -> Iterator[None]:
    module = import_module("vaylix_storage.keyspace.native._native")
    module.fail_allocation(after)
    try:
        yield
    finally:
        module.fail_allocation(-1)


class Pair:
    """Makes each random change on both tables; one that the native table refuses, on neither."""

    def __init__(self, seed: int, *, fails: bool) -> None:
        self.random, self.fails = random.Random(seed), fails
        self.native, self.reference = self.tables = new_table(native=True), new_table(native=False)
        plain = [b"%d" % number for number in range(self.random.choice([30, 9000]))]
        heads = [b"@db1/", b"@db15/", b"@db16/", b"@db0/", b"@db1", b"@db01/", b"@db10/", b"@db9/"]
        plain[::2] = [self.random.choice(heads) + key for key in plain[::2]]
        self.keys = [b"", b"k" * 300, *heads, *plain, *(crowd() if seed % 2 else [])]
        self.now_ms = 1
        self.iterators: list[Any] = []
        self.runs: list[tuple[Any, Any]] = []

    def both(self, call: Callable[[Table], object]) -> None:
        try:
            with failing(self.random.randrange(12) if self.fails else -1):
                result = call(self.native)
        except MemoryError:
            return
        assert result == call(self.reference)

    def write(self) -> None:
        pick = self.random.choice
        drop_share, ttl_ms = pick([0, 0.2, 0.95]), pick([0, 5, 5000, None, None])
        for key in self.random.sample(self.keys, min(pick([1, 20, 3000]), len(self.keys))):
            if self.random.random() < drop_share:
                self.both(lambda table, key=key: table.drop(key))
                continue
            lifetime = self.random.randrange(3000) if ttl_ms is None else ttl_ms
            value = self.random.randbytes(pick([0, 1, 7, 8, 30, 300]))
            expiry = lifetime and self.now_ms + lifetime
            entry = make_entry(value, pick([1, 300, U64_MAX]), expiry, pick([1, 2**53 - 1]))
            self.both(lambda table, key=key, entry=entry: table.put(key, entry))

    def clear(self) -> None:
        if self.random.random() < 0.3:
            self.both(lambda table: table.clear())

    def transaction(self) -> None:
        for table in self.tables:
            table.begin()
        for _ in range(3):
            self.random.choice([self.write, self.write, self.clear, self.compare])()
        if self.random.random() < 0.4:
            self.both(lambda table: table.commit())
            return
        with failing(0 if self.fails else -1):
            self.native.roll_back()
        self.reference.roll_back()

    def reclaim(self) -> None:
        self.now_ms += self.random.choice([0, 10, 700])
        for table in self.tables:
            while table.reclaim(self.now_ms, 50):
                pass

    def replace(self) -> None:
        for table in self.tables:
            other = table.new_empty()
            for key, entry in self.reference.entries().items():
                other.put(key, entry)
            table.replace_with(other)
            assert other.entry_count == 0

    def iterate(self) -> None:
        if not self.iterators:
            self.iterators = [table.begin_iteration() for table in self.tables]
        elif self.random.random() < 0.15:
            while self.iterators:
                self.iterators.pop().close()
        elif self.random.random() < 0.5:
            first, second = (each.next_run(900, self.now_ms) for each in self.iterators)
            self.runs.append((first or (), second or ()))
        else:
            for _ in range(self.random.choice([3, 900])):
                assert self.iterators[0].next_shard() == self.iterators[1].next_shard()

    def index(self) -> None:
        for table in self.tables:
            while not table.build_index(5000):
                pass
        keys: list[bytes] = []
        while block := self.native.index.items_from(keys[-1] + b"\0" if keys else b""):
            keys += block
        assert keys == sorted(self.reference.entries())

    def compare(self) -> None:
        native, reference = self.tables
        assert native.entries() == reference.entries()
        for name in ("entry_count", "content_bytes", "expired_count"):
            assert getattr(native, name) == getattr(reference, name)
        for moment in (0, self.now_ms, self.now_ms + 5, self.now_ms + 1500, 2**63):
            assert native.due_count(moment) == reference.due_count(moment)
            for database in range(16):
                assert native.key_counts(database, moment) == reference.key_counts(database, moment)
        for table in self.tables:
            if (order := table.order_of(CROWDED)) is not None:
                assert sorted(key for _, key in order.items()) == sorted(table.keys_in(CROWDED))


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.long if n else pytest.mark.medium) for n in range(4)],
)
def test_random_changes_leave_both_tables_equal(seed: int, *, fails: bool) -> None:
    pair = Pair(seed, fails=fails)
    steps = [pair.write, pair.transaction, pair.iterate, pair.reclaim] * 4
    for _ in range(40):
        pair.random.choice([*steps, pair.clear, pair.replace, pair.index])()
        pair.compare()
    for first, second in pair.runs:
        assert list(first) == list(second)


def test_a_rollback_needs_no_memory() -> None:
    table = new_table(native=True)
    for number in range(20_000):
        table.put(b"%d" % number, Entry(b"v", 1, 1 + number % 977))
    before = table.entries()
    table.begin()
    for number, key in enumerate(before):
        table.drop(key)
        if number % 3 == 0:
            table.put(key + b"+", Entry(b"w", 1, 500))
    with failing(0):
        table.roll_back()
        with pytest.raises(MemoryError):
            table.put(b"new", Entry(b"v", 1, 0))
    assert table.entries() == before
    assert table.due_count(500) == sum(entry.expires_at_ms <= 500 for entry in before.values())


def test_a_changed_key_that_cannot_be_listed_starts_a_new_generation() -> None:
    table = new_table(native=True)
    table.changed = []
    table.set_plain(b"k", b"v", 1)
    with failing(0):
        table.set_plain(b"k", b"w", 1)
    assert (table.changed, table.generation, table.value(b"k", 1)) == ([b"k"], 1, b"w")


def test_any_number_of_runs_keep_an_entry_as_it_was() -> None:
    table = new_table(native=True)
    table.set_plain(b"k", b"old", 1)
    runs = []
    for _ in range(300):
        iterator = table.begin_iteration()
        runs.append(iterator.next_run(1, 1))
        iterator.close()
    table.set_plain(b"k", b"new", 1)
    del table, iterator
    assert [list(run) for run in runs] == [[(b"k", Entry(b"old", 1, 0))]] * 300


def chunks_of(keyspace: Keyspace) -> list[bytes]:
    dump = KeyspaceDump(keyspace.begin_iteration())
    return [chunk for chunk, _ in iter(dump.next_chunk, None)]


def loaded(chunks: list[bytes], *, native: bool) -> dict[bytes, Entry] | None:
    keyspace = Keyspace(native=native)
    try:
        for chunk in chunks:
            load_keyspace_chunk(keyspace, chunk)
    except CorruptionError:
        return None
    return keyspace.table.entries()


@pytest.mark.parametrize("native", [False, True])
def test_each_form_loads_the_snapshot_of_each(*, native: bool) -> None:
    keyspace = Keyspace(native=native)
    keyspace.enable_revisions()
    keyspace.table.revision = 2**53 - 1
    numbers = [1, 127, 128, 255, 256, 2**16 - 1, 2**16, 2**32 - 1, 2**32, U64_MAX]
    for key, number in zip(crowd(), numbers * 3, strict=False):
        value = bytes(number % 70_000)
        keyspace.table.put(key, make_entry(value, number, number - 1, min(number, 2**53 - 1)))
    for key in crowd()[30:]:
        keyspace.table.put(key, Entry(b"", 1, 0))
    chunks = chunks_of(keyspace)
    assert loaded(chunks, native=True) == loaded(chunks, native=False) == keyspace.table.entries()


@pytest.mark.medium
def test_both_forms_refuse_the_same_damaged_chunks() -> None:
    entries = {crowd()[0]: (b"value", 300, 70_000, 5), crowd()[900]: (b"", 1, 0)}
    counter, chunk = msgspec.msgpack.encode(9), msgspec.msgpack.encode([(CROWDED, entries)])
    for offset in range(len(chunk)):
        for byte in (0, 1, 0x7F, 0x81, 0x8F, 0x92, 0x95, 0xA1, 0xC0, 0xC6, 0xD0, 0xD1, 0xDF, 0xFF):
            chunks = [counter, chunk[:offset] + bytes([byte]) + chunk[offset + 1 :]]
            assert loaded(chunks, native=True) == loaded(chunks, native=False)


@pytest.mark.medium
def test_a_key_with_an_expiry_takes_less_than_a_hundred_bytes_beside_its_data() -> None:
    table = new_table(native=True)
    tracemalloc.start()
    try:
        for number in range(100_000):
            table.put(b"key:%010d" % number, Entry(bytes(64), 1, 1 + number // 100))
        taken, _ = tracemalloc.get_traced_memory()
        while table.reclaim(U64_MAX, 1000):
            pass
        left, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken < (78 + 100) * 100_000
    assert left < taken / 10
