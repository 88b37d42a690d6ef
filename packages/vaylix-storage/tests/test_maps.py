"""The log commands on the fields of a hash, in both forms and on an excerpt."""

import random
import tracemalloc

import msgspec
import pytest

from support.random_hashes import IRREGULAR, MALFORMED, NAMES, VALID, hash_command
from vaylix_protocol.hashes import decode_hash
from vaylix_storage import Excerpt, FailureCode, Keyspace, encoded, make_entry
from vaylix_storage import commands as c

NOW = 1_700_000_000_000
ANY = 2**23
KEYS = (b"h", b"g")
needs_native = pytest.mark.skipif(not encoded.IS_NATIVE, reason="VAYLIX_PURE is set")


@pytest.fixture(params=[False, pytest.param(True, marks=needs_native)], ids=["pure", "native"])
def keyspace(request):
    return new_keyspace(request.param)


def new_keyspace(is_native):
    keyspace = Keyspace(native=is_native)
    keyspace.enable_revisions()
    return keyspace


def apply(keyspace, *commands):
    return keyspace.apply(commands, NOW, want_results=True)


def put(name, value, bytes_max=ANY):
    return c.MapSet(b"h", ((name, value),), bytes_max, False)


def state_of(keyspace):
    return [keyspace.table.find(key, NOW) for key in KEYS], keyspace.table.content_bytes


def test_a_hash_that_grows_and_shrinks_stays_readable_for_other_programs(keyspace):
    fields = {name: name[::-1] for name in NAMES} | {b"large": bytes(70_000)}
    assert apply(keyspace, *map(put, fields, fields.values())) == [1] * len(fields)
    while fields:
        stored = decode_hash(keyspace.table.find(b"h", NOW).value)
        assert stored == fields
        # In the stored order, so that pages become empty.
        names = tuple(stored)[:50]
        commands = c.MapLen(b"h"), c.MapGet(b"h", names), c.MapDel(b"h", names * 2)
        assert apply(keyspace, *commands) == [len(stored), (*map(fields.pop, names),), len(names)]
    assert state_of(keyspace) == ([None, None], 0)


def test_a_malformed_value_counts_as_another_kind_and_stays_as_it_is(keyspace):
    commands = put(b"f0", b"2"), c.MapAdd(b"h", b"f0", ANY, 1), c.MapDel(b"h", (b"f0",))
    for value in MALFORMED:
        apply(keyspace, c.SetTyped(b"h", value, 1))
        before = state_of(keyspace)
        results = apply(keyspace, *commands, c.MapGet(b"h", ()), c.MapGet(b"h", (b"f0",)))
        assert {getattr(each, "code", None) for each in results} == {FailureCode.WRONG_KIND}, value
        assert state_of(keyspace) == before


def test_each_value_that_a_client_may_store_can_be_edited(keyspace):
    for value in VALID:
        assert apply(keyspace, c.SetTyped(b"h", value, 1, NOW + 9), put(b"new", b"2"))[1] == 1
        entry = keyspace.table.find(b"h", NOW)
        assert decode_hash(entry.value) == decode_hash(value) | {b"new": b"2"}
        assert entry.expires_at_ms == NOW + 9


@needs_native
@pytest.mark.medium
def test_both_forms_and_a_replay_write_the_same_bytes_also_over_damaged_values():
    chance, (pure, native, follower) = random.Random(1), map(new_keyspace, (False, True, True))
    for _ in range(400):
        value = bytearray(chance.choice(chance.choice((VALID, VALID, IRREGULAR, MALFORMED))))
        if value and chance.random() < 0.3:
            value[chance.randrange(len(value)) % chance.choice((24, ANY))] = chance.randrange(256)
        commands = [hash_command(chance, KEYS) for _ in range(12)]
        for position, command in enumerate([c.SetTyped(b"h", bytes(value), 1), *commands]):
            assert apply(native, command) == apply(pure, command)
            follower.apply_encoded(msgspec.msgpack.encode(command), 0, 1, NOW)
            assert state_of(native) == state_of(pure) == state_of(follower)
            if position == 5:
                # As during a snapshot, the next edit must copy its entry.
                follower.begin_iteration()
        follower.abandon_iteration()
    assert pure.table.edited_bytes == native.table.edited_bytes == follower.table.edited_bytes


@pytest.mark.medium
def test_an_excerpt_makes_the_changes_of_a_keyspace():
    chance, excerpt, keyspace = random.Random(2), Excerpt(), Keyspace()
    for value in (VALID + IRREGULAR + MALFORMED[:3]) * 12:
        entries = {b"h": make_entry(value, 1, 0, 1, 1)}
        commands = [hash_command(chance, KEYS) for _ in range(chance.choice((1, 8)))]
        results, changes = excerpt.apply(commands, entries, NOW)
        assert results == apply(keyspace, c.Del(KEYS), c.SetTyped(b"h", value, 1), *commands)[2:]
        after = dict(zip(KEYS, state_of(keyspace)[0], strict=True))
        assert changes == {key: each for key, each in after.items() if each != entries.get(key)}


def test_a_transaction_keeps_one_copy_of_a_hash_however_often_it_edits_it(keyspace):
    apply(keyspace, put(b"large", bytes(2**17)))
    before = state_of(keyspace)
    edits = c.ExecEach((put(b"f", b"v" * 40), c.MapDel(b"h", (b"f",))) * 50)
    tracemalloc.start()
    try:
        (result,) = apply(keyspace, c.Bounded(edits, 900))
        assert tracemalloc.get_traced_memory()[1] < 10 * 2**17
    finally:
        tracemalloc.stop()
    assert (result.code, state_of(keyspace)) == (FailureCode.REPLY_TOO_LARGE, before)


def test_a_rollback_restores_a_hash_that_was_copied_patched_and_shrunk(keyspace):
    # The session `sanitized` reports a write beyond the shrunk entry.
    apply(keyspace, put(b"large", bytes(2**18)), put(b"last", b"a" * 500))
    before = state_of(keyspace)
    # The iteration makes EXPIRE copy the entry, with its old revision.
    keyspace.begin_iteration()
    edits = (c.Expire(b"h", 9000), put(b"last", b"b" * 500), c.MapDel(b"h", (b"large",)))
    (result,) = apply(keyspace, c.Bounded(c.ExecEach((*edits, c.MapGet(b"h", ()))), 400))
    assert (result.code, state_of(keyspace)) == (FailureCode.REPLY_TOO_LARGE, before)


def test_an_edit_does_not_reach_an_open_iteration(keyspace):
    apply(keyspace, put(b"f", b"1"))
    iterator = keyspace.begin_iteration()
    apply(keyspace, put(b"f", b"2"))
    assert iterator.next_shard()[b"h"].value == b"\x81\xc4\x01f\xc4\x011"


@needs_native
@pytest.mark.parametrize("is_transaction", [False, True])
def test_a_failed_allocation_leaves_the_old_value_or_the_new_one(is_transaction):
    from vaylix_storage.keyspace.native import _native  # noqa: PLC0415

    keyspace, full = new_keyspace(True), c.SetTyped(b"h", VALID[2], 1, NOW + 9)
    many = c.MapSet(b"h", tuple((name, name) for name in NAMES[110:150]), ANY, False)
    for edit in (put(b"f0", b"2"), put(b"f0", bytes(99)), many, c.MapDel(b"h", NAMES[:20])):
        command = c.ExecEach((edit, edit)) if is_transaction else edit
        apply(keyspace, full, command)
        edited = keyspace.table.find(b"h", NOW).value
        for count in range(100):
            apply(keyspace, full)
            _native.fail_allocation(count)
            try:
                apply(keyspace, command)
                expected = edited
            except MemoryError:
                expected = full.value
            finally:
                _native.fail_allocation(-1)
            assert keyspace.table.find(b"h", NOW).value == expected
            assert keyspace.table.content_bytes == 1 + len(expected)
