"""Entries that are no strings, in both forms of the keyspace."""

import msgspec
import pytest

from vaylix_storage import (
    CommandFailure,
    FailureCode,
    Keyspace,
    KeyspaceDump,
    KeyspaceLoader,
    make_entry,
)
from vaylix_storage import commands as c
from vaylix_storage.errors import CorruptionError

NOW, END = 1000, 9000
WRONG_KIND = CommandFailure(FailureCode.WRONG_KIND, b"h")
FOR_STRINGS = (
    *(kind(b"h") for kind in (c.Get, c.GetDel, c.GetEx, c.Incr, c.Decr, c.StrLen)),
    *(c.GetEx(b"h", 0), c.Add(b"h", 1), c.Append(b"h", b"x", 9), c.SetRange(b"h", b"", 9, 0)),
    c.Set(b"h", b"x", c.SetOptions(return_previous=True)),
)


@pytest.fixture(params=[None, False], ids=["default", "python"])
def keyspace(request):
    """The value of `h` would pass for a number."""
    keyspace = Keyspace(native=request.param)
    keyspace.enable_revisions()
    apply(keyspace, c.SetTyped(b"h", b"7", 1, END), c.Set(b"s", b"7"))
    return keyspace


def apply(keyspace, *commands):
    return keyspace.apply(commands, NOW, want_results=True)


def stored(keyspace, key):
    entry = keyspace.table.find(key, NOW)
    return entry and (entry.value, entry.kind, entry.expires_at_ms)


def chunks_of(keyspace):
    return [plain for plain, _ in iter(KeyspaceDump(keyspace.begin_iteration()).next_chunk, None)]


def test_commands_for_strings_fail_and_change_nothing(keyspace):
    before = keyspace.table.entries()
    *alone, each = apply(keyspace, *FOR_STRINGS, c.ExecEach(FOR_STRINGS))
    assert {*alone, *each.results} == {WRONG_KIND}
    assert keyspace.table.entries() == before


def test_such_a_failure_takes_a_transaction_back_on_a_replica_too(keyspace):
    before = keyspace.table.entries()
    for part in [each for each in FOR_STRINGS if isinstance(each, c.AtomicPart)]:
        parts = c.SetTyped(b"s", b"8", 1), c.Persist(b"h"), part
        transactions = c.Exec(parts), c.Exec((c.DbSize(), *parts)), c.Atomic((), parts)
        assert set(apply(keyspace, *transactions)) == {WRONG_KIND}
        keyspace.apply(transactions, NOW, want_results=False)
        assert keyspace.table.entries() == before


def test_only_items_show_the_value(keyspace):
    assert apply(keyspace, c.MGet((b"h", b"s")), c.List()) == [(None, b"7"), [(b"s", b"7")]]
    keys = b"h", b"s"
    guarded = c.Atomic(tuple(c.ValueGuard(key, b"7") for key in keys), ())
    reads = c.Read(keys), c.Stat(keys), c.PartialRead(keys, 0, 0), c.ReadPrefix(b""), guarded
    for result in apply(keyspace, *reads):
        assert [item.kind for item in result.items] == [1, 0]


def test_the_kind_stays_until_the_value_is_replaced(keyspace):
    # An open iteration makes the native table copy the entry.
    iteration = keyspace.begin_iteration()
    apply(keyspace, c.Persist(b"h"), c.SetNx(b"h", b"x"), c.Expire(b"h", 5), c.Rename(b"h", b"s"))
    iteration.close()
    assert stored(keyspace, b"s") == (b"7", 1, NOW + 5)
    for command, expected in (
        (c.SetTyped(b"s", b"8", 1, None), (b"8", 1, NOW + 5)),
        (c.Set(b"s", b"8"), (b"8", 0, 0)),
        (c.SetTyped(b"s", b"8", 1, NOW), None),
    ):
        apply(keyspace, command)
        assert stored(keyspace, b"s") == expected


def test_a_restore_brings_kinds(keyspace):
    chunk = c.RestoreTypedChunk(b"id", ((b"h", b"1", 1, 0, 0), (b"s", b"2", 1, END, 1)))
    apply(keyspace, c.RestoreBegin(b"id"), chunk, c.RestoreCommit(b"id", 1))
    assert (stored(keyspace, b"h"), stored(keyspace, b"s")) == ((b"1", 0, 0), (b"2", 1, END))


@pytest.mark.parametrize("native", [None, False])
def test_a_snapshot_keeps_kinds_and_refuses_invalid_ones(keyspace, native):
    def load(chunks):
        loader = KeyspaceLoader(loaded := Keyspace(native=native))
        for plain in chunks:
            loader.add(plain)
        return loaded.table.entries()

    keyspace.table.put(b"first", make_entry(b"v", 1, 0, 1, c.KIND_MAX))
    chunks = chunks_of(keyspace)
    assert load(chunks) == keyspace.table.entries()
    encoded = msgspec.msgpack.encode([b"v", 1, 0, 1, c.KIND_MAX])
    for kind in (0, c.KIND_MAX + 1):
        with pytest.raises(CorruptionError):
            load([plain.replace(encoded, encoded[:-1] + bytes([kind])) for plain in chunks])
