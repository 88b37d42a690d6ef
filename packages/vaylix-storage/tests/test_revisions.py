"""The revision counter, and revisions in entries and in snapshots."""

from __future__ import annotations

import pickle
import random

import msgspec
import pytest

from vaylix_storage import (
    CommandFailure,
    Entry,
    FailureCode,
    Keyspace,
    KeyspaceDump,
    load_keyspace_chunk,
    make_entry,
)
from vaylix_storage import commands as c
from vaylix_storage.errors import CorruptionError
from vaylix_storage.internal import revision_advance
from vaylix_storage.logical_backup import BackupHeader
from vaylix_storage.operations import is_write
from vaylix_storage.testing import random_command

NOW = 1_700_000_000_000
FLOOR = NOW * 1024
EXPIRING = c.SetOptions(ttl_ms=1000)


@pytest.fixture
def keyspace() -> Keyspace:
    keyspace = Keyspace()
    keyspace.enable_revisions()
    return keyspace


def run(keyspace: Keyspace, *commands: c.Command, now_ms: int = NOW) -> list:
    return keyspace.apply(commands, now_ms, want_results=True)


def revisions(keyspace: Keyspace) -> dict[bytes, int]:
    return {key: entry.revision for key, entry in keyspace.table.entries().items()}


def chunks_of(dump: KeyspaceDump) -> list[bytes]:
    return [plain for plain, _ in iter(dump.next_chunk, None)]


def loaded_from(chunks: list[bytes]) -> Keyspace:
    keyspace = Keyspace()
    for plain in chunks:
        load_keyspace_chunk(keyspace, plain)
    return keyspace


def test_each_write_takes_one_revision_and_a_read_none(keyspace: Keyspace) -> None:
    run(
        keyspace,
        c.Set(b"a", b"1"),
        c.Get(b"a"),
        c.GetEx(b"a", None, persist=False),
        c.Exec((c.Get(b"a"),)),
        c.Atomic((c.RevisionGuard(b"a", 0),), ()),
        c.Exec((c.Set(b"b", b"1"), c.Incr(b"c"))),
        c.MSet(((b"d", b"1"), (b"e", b"1"))),
    )
    steps = {key: revision - FLOOR for key, revision in revisions(keyspace).items()}
    assert steps == {b"a": 0, b"b": 1, b"c": 1, b"d": 2, b"e": 2}


@pytest.mark.parametrize(
    "change",
    [
        c.Expire(b"k", 9),
        c.ExpireAt(b"k", NOW + 9),
        c.Persist(b"k"),
        c.GetEx(b"k", 9, persist=False),
        c.GetEx(b"k", None, persist=True),
    ],
)
def test_a_change_of_expiry_keeps_the_revision(keyspace: Keyspace, change: c.Command) -> None:
    run(keyspace, c.Set(b"k", b"v", EXPIRING), change)
    assert revisions(keyspace) == {b"k": FLOOR}


@pytest.mark.parametrize("now_ms", [0, 2**43, 2**63 - 1])
def test_revisions_grow_below_2_to_the_53_whatever_the_clock_says(
    keyspace: Keyspace, now_ms: int
) -> None:
    run(keyspace, c.Set(b"a", b"1"), c.Incr(b"b"), now_ms=now_ms)
    keyspace.set_all([b"c"], [b"1"], now_ms)
    a, b, last = (revisions(keyspace)[key] for key in (b"a", b"b", b"c"))
    assert 1 < a < b < last < 2**53 - 2**49


def test_revisions_do_not_depend_on_how_a_batch_is_cut_or_on_its_reads(keyspace: Keyspace) -> None:
    chance, replica, keys = random.Random(1), Keyspace(), [b"a", b"b", b"c", b"d"]
    replica.enable_revisions()
    for now_ms in range(NOW, NOW + 2000, 10):
        commands = [random_command(chance, keys, with_revisions=True) for _ in range(6)]
        run(keyspace, *commands, now_ms=now_ms)
        for command in filter(is_write, commands):
            replica.apply([command], now_ms, want_results=False)
        assert run(replica, c.Read(tuple(keys)), now_ms=now_ms) == run(
            keyspace, c.Read(tuple(keys)), now_ms=now_ms
        )


def test_a_restore_has_the_revision_of_its_begin_and_later_writes_a_higher_one(
    keyspace: Keyspace,
) -> None:
    chunk = c.RestoreChunk(b"id", ((b"a", b"1", 1, 0), (b"b", b"1", 1, NOW + 9)))
    run(keyspace, c.RestoreBegin(b"id"), c.Set(b"c", b"1"), chunk, c.RestoreCommit(b"id", 1))
    run(keyspace, c.Set(b"c", b"2"))
    assert revisions(keyspace) == {b"a": FLOOR, b"b": FLOOR, b"c": FLOOR + 4}


def test_a_restore_that_began_without_revisions_cannot_commit_with_them() -> None:
    """Its entry would have the tag of the one that it replaces."""
    keyspace = Keyspace()
    run(keyspace, c.Set(b"k", b"old"), c.RestoreBegin(b"id"))
    run(keyspace, c.RestoreChunk(b"id", ((b"k", b"restored", 1, 0),)))
    keyspace.enable_revisions()
    assert run(keyspace, c.RestoreCommit(b"id", 1)) == [CommandFailure(FailureCode.NO_SUCH_RESTORE)]
    assert keyspace.table.entries() == {b"k": Entry(b"old", 1, 0)}


def test_an_entry_without_a_revision_has_three_fields() -> None:
    keyspace = Keyspace()
    run(keyspace, c.Set(b"k", b"v", EXPIRING))
    entry = keyspace.table.find(b"k", NOW)
    assert entry == Entry(b"v", 1, NOW + 1000) == make_entry(b"v", 1, NOW + 1000, 1)
    assert entry.revision == 1
    assert msgspec.structs.astuple(entry) == (b"v", 1, NOW + 1000)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(entry)) == [b"v", 1, NOW + 1000]


def test_an_entry_with_a_revision_is_an_entry() -> None:
    entry = make_entry(b"v", 1, 0, 7)
    assert isinstance(entry, Entry)
    assert pickle.loads(pickle.dumps(entry)) == entry != make_entry(b"v", 1, 0, 8)
    assert msgspec.structs.replace(entry, value=b"w") == make_entry(b"w", 1, 0, 7)


def test_a_snapshot_that_began_without_revisions_has_the_released_form() -> None:
    keyspace = Keyspace()
    run(keyspace, c.Set(b"k", b"v"), c.Set(b"l", b"w", c.SetOptions(ttl_ms=4)), now_ms=1)
    dump = KeyspaceDump(keyspace.begin_iteration())
    keyspace.enable_revisions()
    run(keyspace, c.Set(b"k", b"later"), now_ms=1)
    chunks = chunks_of(dump)
    assert chunks == [bytes.fromhex("9292cc8681c4016b93c40176010092cd096081c4016c93c401770105")]
    assert not loaded_from(chunks).table.has_revisions


@pytest.mark.parametrize("last", [c.Del((b"new",)), c.Clear(), c.Set(b"new", b"v", EXPIRING)])
def test_a_snapshot_carries_revisions_and_the_counter(last: c.Command) -> None:
    keyspace = Keyspace()
    run(keyspace, c.Set(b"old", b"v"), c.Set(b"old, expiring", b"v", EXPIRING))
    keyspace.enable_revisions()
    run(keyspace, c.Set(b"new", b"v"), last)
    loaded = loaded_from(chunks_of(KeyspaceDump(keyspace.begin_iteration())))
    for each in (keyspace, loaded):
        run(each, c.Set(b"next", b"v"))
    assert loaded.table.entries() == keyspace.table.entries()
    assert revisions(loaded)[b"next"] == FLOOR + 2


@pytest.mark.parametrize(
    "chunks",
    [
        [0],
        [2**53],
        [[[134, {b"k": [b"v", 1, 0, 2]}]]],
        [5, [[134, {b"k": [b"v", 1, 0, 6]}]]],
        [5, [[134, {b"k": [b"v", 1, 0, 0]}]]],
        [5, [[134, {b"k": [b"v", 1, 0, 5, 5]}]]],
        [5, [[134, {b"k": [b"v", 1, 0, 5]}]], 4],
    ],
)
def test_a_snapshot_with_impossible_revisions_is_corrupt(chunks: list[object]) -> None:
    with pytest.raises(CorruptionError, match=r"revision|does not hold entries"):
        loaded_from([msgspec.msgpack.encode(chunk) for chunk in chunks])


def test_advanced_revisions_go_on_with_the_time_also_after_a_snapshot(keyspace: Keyspace) -> None:
    run(keyspace, c.AdvanceRevisions(500), c.AdvanceRevisions(200), c.Set(b"a", b"", EXPIRING))
    assert keyspace.ttl(b"a", NOW) == 1
    installed = Keyspace()
    installed.replace_with(loaded_from(chunks_of(KeyspaceDump(keyspace.begin_iteration()))))
    for each in keyspace, installed:
        run(each, c.Set(b"b", b""), now_ms=NOW + 1)
        assert revisions(each) == {b"a": FLOOR + 700 * 1024, b"b": FLOOR + 701 * 1024}


def test_revisions_stay_exact_as_floats_after_any_advance(keyspace: Keyspace) -> None:
    advance = c.AdvanceRevisions(c.U64_MAX)
    run(keyspace, advance, advance, c.Set(b"a", b""), c.Set(b"b", b""), now_ms=c.U64_MAX)
    assert revisions(keyspace) == {b"a": 2**53 - 2**49 + 1, b"b": 2**53 - 2**49 + 2}


def test_a_dump_whose_time_is_in_microseconds_advances_no_revisions() -> None:
    now_ms = 1_800_000_000_000

    def advance_for(created_at_ms: int):
        header = BackupHeader(created_at_ms=created_at_ms, source_sequence=1)
        return revision_advance(header, Keyspace(), now_ms=now_ms, wall_ms=now_ms)

    assert advance_for(now_ms + 5000).ms == 5001
    assert advance_for(now_ms * 1000) is None
