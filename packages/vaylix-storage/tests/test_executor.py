"""The native executor against the Python reference, and its admission against the plain rules."""

import random
import sys
import tracemalloc
from typing import get_args

import msgspec
import pytest

from support.random_hashes import map_command
from vaylix_storage import (
    Answer,
    AtomicResult,
    CommandFailure,
    ExecResult,
    FailureCode,
    Keyspace,
    encoded,
    make_entry,
    reply_bytes,
)
from vaylix_storage import commands as c
from vaylix_storage.errors import CommandEncodingError
from vaylix_storage.operations import OPERATIONS, Access, is_write, keys_of, returns_data
from vaylix_storage.testing import random_command

pytestmark = pytest.mark.skipif(not encoded.IS_NATIVE, reason="VAYLIX_PURE is set")

NOW = 1_700_000_000_000
NO_LIMIT = 2**62
EVERYTHING = ((b"",), None)
WIDE = {
    "key_bytes_max": 1024,
    "value_bytes_max": 2**20,
    "batch_keys_max": 1000,
    "queue_max": 1000,
    "guards_max": 256,
    "command_bytes_max": 2**24,
    "reply_bytes_max": 2**24,
    "readable": EVERYTHING,
    "writable": EVERYTHING,
    "value_weight": 16,
    "weight_bytes": 1024,
}
KEYS = (b"a", b"b/1", b"b/2", b"", "ключ".encode(), b"long" * 70)
NUMBERS = (0, 1, 2, 127, 128, 999, 1000, 1001, 2**16, 2**32, NOW + 50, 2**63, c.U64_MAX)
VALUES = (
    *(b"%d" % n for n in (0, 1, -1, 2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 10**19, 2**64 + 1)),
    *(b"", b"-", b"+", b"+5", b"-0", b"007", b"0" * 300 + b"1", b" 1", b"1_0", b"1\0", b"--1"),
    *(b"x" * 600, b"y" * 20_000),
)
DELTAS = (0, 1, -1, -32, -33, -129, -(2**15) - 1, -(2**31) - 1, 2**63 - 1, -(2**63), 2**63)


def pack(*commands):
    return b"".join(map(msgspec.msgpack.encode, commands))


def take(commands, *, offset=0, weight_max=NO_LIMIT, refused=0, reads_apart=False, **limits):
    admission = encoded.Admission(**WIDE | limits)
    return admission.take(commands, offset, weight_max, refused, reads_apart)


def objects(results):
    return encoded.decode_results(results) if isinstance(results, bytes) else results


def state_of(keyspace, now_ms):
    """Everything, once the dead keys are gone: the tables free these in different orders."""
    while keyspace.expire_step(now_ms, 1000):
        pass
    table = keyspace.table
    entries = {
        key: (entry.value, entry.version, entry.expires_at_ms, entry.revision, entry.kind)
        for key, entry in table.entries().items()
    }
    return entries, table.revision, table.entry_count, table.content_bytes


def keyspaces(*forms, has_revisions=True):
    made = [Keyspace(native=native) for native in forms]
    for keyspace in made if has_revisions else ():
        keyspace.enable_revisions()
    return made


def some_part(chance):
    key, value, number = chance.choice(KEYS), chance.choice(VALUES), chance.choice(NUMBERS)
    maybe = chance.choice((None, number))
    keys = tuple(chance.choices(KEYS, k=chance.choice((0, 1, 2, 3, 16, 17, 40))))
    flags = chance.random() < 0.5, chance.random() < 0.5
    options = c.SetOptions(
        chance.choice(list(c.SetCondition)), maybe, *flags, chance.choice((None, None, 0, 1, 2))
    )
    return chance.choice(
        (
            *(c.Set(key, value), c.Set(key, value, options), c.SetNx(key, value)),
            c.SetTyped(key, value, chance.choice((0, 1, 1, c.KIND_MAX)), maybe),
            *(c.Incr(key), c.Decr(key), c.Add(key, chance.choice(DELTAS), maybe)),
            *(c.Expire(key, number), c.ExpireAt(key, number), c.Persist(key), c.Ttl(key)),
            *(c.Get(key), c.GetDel(key), c.GetEx(key, maybe, flags[0]), c.Exists(key)),
            *(c.Rename(key, chance.choice(KEYS)), c.RenameNx(key, chance.choice(KEYS))),
            *(c.MGet(keys), c.Del(keys[:2]), c.MSet(tuple((each, value[:9]) for each in keys))),
        )
    )


def some_each_part(chance):
    if chance.random() < 0.4:
        return map_command(chance, KEYS)
    key, value, bytes_max = chance.choice(KEYS), chance.choice(VALUES), chance.choice((601, 2**16))
    condition, is_absolute = chance.choice(list(c.ExpireCondition)), chance.random() < 0.5
    return chance.choice(
        (
            c.Append(key, value, bytes_max),
            c.SetRange(key, value, bytes_max, chance.choice((0, 1, 600, 2**23))),
            c.ExpireIf(key, chance.choice(NUMBERS), is_absolute, condition),
            c.Stat(tuple(chance.choices(KEYS, k=chance.choice((0, 1, 17))))),
            c.StrLen(key),
        )
    )


def some_guard(chance, keyspace, now_ms):
    key = chance.choice(KEYS)
    entry = keyspace.table.find(key, now_ms)
    if entry is None or chance.random() < 0.2:
        entry = make_entry(b"", 0, 0, 0)
    if chance.random() < 0.3:
        return c.ValueGuard(key, entry.value)
    return c.RevisionGuard(key, entry.revision, chance.choice((None, 0, entry.expires_at_ms)))


def some_command(chance, keyspace, now_ms):
    """Any command; most writes that return data are bounded, as a server logs them."""
    parts = tuple(some_part(chance) for _ in range(chance.choice((0, 1, 2, 3, 3, 18))))
    guards = tuple(some_guard(chance, keyspace, now_ms) for _ in range(chance.randrange(3)))
    mixed = tuple(chance.choice((part, some_each_part(chance))) for part in parts)
    command = chance.choice(
        (
            *(some_part(chance) for _ in range(5)),
            *(some_each_part(chance), some_each_part(chance), c.ExecEach(mixed)),
            *(c.Exec(parts), c.Atomic(guards, parts), c.Read(tuple(chance.sample(KEYS, 2)))),
            random_command(chance, KEYS, with_revisions=True),
        )
    )
    if chance.random() < 0.01:
        return chance.choice((c.Clear(), c.Exec((c.Clear(), c.DbSize(), *parts)), c.List()))
    is_due = is_write(command) and returns_data(command)
    if isinstance(command, c.ReturningWrite) and chance.random() < (0.9 if is_due else 0.1):
        return c.Bounded(command, chance.choice((chance.randrange(60), 700, 30_000, 2**24)))
    return command


def damaged(chance, data):
    data = bytearray(data)
    for _ in range(chance.choice((1, 1, 2))):
        at = chance.randrange(min(len(data), chance.choice((12, 60, 10**6))) or 1)
        byte = chance.choice((chance.randrange(256), chance.randrange(0xC0, 0xE0), 0x93, 0, 1, 68))
        data[at : at + chance.choice((0, 1, 1, 1))] = chance.choice((b"", bytes((byte,))))
    return bytes(data[: chance.randrange(len(data) + 1)] if chance.random() < 0.2 else data)


# The rules of admission, stated plainly


def inner_of(command):
    return command.command if isinstance(command, c.Bounded) else command


def parts_of(command):
    return command.commands if isinstance(command, c.Exec | c.ExecEach | c.Atomic) else (command,)


def is_native(command):
    return getattr(command, "once", None) is None and all(
        isinstance(part, c.EachPart | c.Read) and getattr(part, "delta", 0) < 2**63
        for part in parts_of(command)
    )


def may_name(key, cover, limits):
    if cover is None or len(key) > limits["key_bytes_max"]:
        return False
    is_text = key.decode(errors="replace").encode() == key
    return is_text and (key.startswith(cover[0]) or (cover[1] is not None and cover[1](key)))


@pytest.mark.parametrize("unwritable", [((b"b/",), None), ((), b"b/1".__eq__)])
def test_an_unwritable_key_is_admitted_only_for_reads(unwritable):
    write = c.Set(b"b/1", b"")
    for command in (write, c.Rename(b"a", b"b/1"), c.Del((b"a", b"b/1")), c.Exec((write,))):
        span = take(pack(c.Set(b"a", b""), c.Get(b"b/1"), command), unwritable=unwritable)
        assert span.count == 2


def fits(part, limits):
    record = OPERATIONS[type(part)]
    cover = limits["writable" if record.access is Access.WRITE else "readable"]
    keys = keys_of(part)
    return (
        (not record.operands.is_batch or 0 < len(keys) <= limits["batch_keys_max"])
        and not isinstance(part, c.SetTyped)
        and getattr(part, "value_bytes_max", 0) <= limits["value_bytes_max"]
        and all(may_name(key, cover, limits) for key in keys)
        and all(len(value) <= limits["value_bytes_max"] for value in record.operands.values(part))
    )


def is_admitted(logged, limits):
    command = inner_of(logged)
    guards = getattr(command, "guards", ())
    queue_max = limits["queue_max"] - isinstance(command, c.Exec | c.ExecEach)
    reply_bytes_max = 2**24 if isinstance(command, c.ExecEach) else limits["reply_bytes_max"]
    return (
        is_native(command)
        and len(pack(logged)) <= limits["command_bytes_max"]
        and (logged is not command) == (is_write(command) and returns_data(command))
        and getattr(logged, "reply_bytes_max", 0) <= reply_bytes_max
        and len(getattr(command, "commands", ())) <= queue_max
        and len(guards) <= limits["guards_max"]
        and all(may_name(guard.key, limits["readable"], limits) for guard in guards)
        and all(len(getattr(guard, "value", b"")) <= limits["value_bytes_max"] for guard in guards)
        and all(fits(part, limits) for part in parts_of(command))
    )


def kinds_of(command):
    versions = {OPERATIONS[type(each)].since for each in (command, *parts_of(command))}
    return (
        encoded.WRITES * is_write(command)
        | encoded.TRANSACTIONS * isinstance(command, c.Exec | c.ExecEach)
        | encoded.LINEARIZABLE_READS
        * (isinstance(command, c.Read | c.Atomic) and not is_write(command))
        | encoded.NEEDS_REVISIONS * (5 in versions)
        | encoded.MAPS * (10 in versions)
    )


def weight_of(commands):
    def of(command):
        if isinstance(command, c.Exec | c.ExecEach | c.Atomic):
            guards = getattr(command, "guards", ())
            return 1 + max(sum(map(of, command.commands)), 16 * len(guards))
        values = OPERATIONS[type(command)].returns.values_max
        return 16 * (values if isinstance(values, int) else values(command)) or 1

    inner = list(map(inner_of, commands))
    uses_map = any(kinds_of(each) & encoded.MAPS for each in inner)
    return sum(map(of, inner)) + 16 * uses_map + len(pack(*filter(is_write, commands))) // 1024


def assert_describes(span, commands, offset):
    inner = list(map(inner_of, commands))
    writes = list(filter(is_write, commands))
    transactions = [each for each in inner if isinstance(each, c.Exec)]
    parts = [each.commands if isinstance(each, c.ExecEach) else () for each in inner]
    tags = bytes(
        one.__struct_config__.tag
        for each, own in zip(inner, parts, strict=True)
        for one in (*own, each)
    )
    assert span.each_count == sum(isinstance(each, c.ExecEach) for each in inner)
    assert span.each_part_count == sum(map(len, parts))
    assert (span.commands(), span.encoded()) == (commands, pack(*commands))
    reads = [each for each in commands if not is_write(each)]
    assert span.read_tags() == bytes(each.__struct_config__.tag for each in reads)
    assert (span.count, span.end) == (len(commands), offset + len(pack(*commands)))
    assert (span.write_count, span.logged()) == (len(writes), pack(*writes))
    assert (span.payload_bytes, span.weight) == (len(pack(*writes)), weight_of(commands))
    assert (span.tags(), span.last_tag) == (tags, tags[-1])
    assert span.transaction_count == len(transactions)
    assert span.queued_count == sum(len(each.commands) for each in transactions)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_admission_takes_exactly_what_its_rules_allow(seed):
    chance, seen = random.Random(seed), set()
    (keyspace,) = keyspaces(True)
    covers = (None, ((b"b/", b"a"), None), ((b"b/",), lambda key: len(key) != 1))
    for _ in range(900):
        narrow = {
            "key_bytes_max": chance.choice((2, 3, 279, 280)),
            "value_bytes_max": chance.choice((0, 599, 600)),
            "batch_keys_max": chance.choice((1, 2, 16)),
            "queue_max": chance.choice((1, 2, 3, 4)),
            "guards_max": chance.choice((0, 1)),
            "command_bytes_max": chance.randrange(40),
            "reply_bytes_max": chance.choice((699, 700)),
            "readable": chance.choice(covers),
            "writable": chance.choice(covers),
        }
        limits = WIDE | dict(chance.sample(sorted(narrow.items()), chance.randrange(3)))
        refused, reads_apart = chance.choice((0, 0, 0, 1, 2, 4, 8, 16)), chance.random() < 0.3
        weight_max = chance.choice((0, 17, 40, NO_LIMIT, NO_LIMIT))
        commands = [some_command(chance, keyspace, NOW) for _ in range(4)]
        expected = []
        for command in commands:
            if not is_admitted(command, limits) or kinds_of(inner_of(command)) & refused:
                break
            if reads_apart and expected and not is_write(expected[0]) and is_write(command):
                break
            expected.append(command)
            if weight_of(expected) >= weight_max:
                break
        options = {"weight_max": weight_max, "refused": refused, "reads_apart": reads_apart}
        span = take(b"head" + pack(*commands), offset=4, **options, **limits)
        assert (span is None) == (not expected), commands[0]
        if span is not None:
            assert_describes(span, expected, 4)
            seen |= {type(inner_of(command)) for command in expected}
    assert seen == {*get_args(c.EachPart), c.Read, c.Exec, c.ExecEach, c.Atomic} - {c.SetTyped}


def test_a_key_is_admitted_if_python_decodes_it_as_utf8():
    edges = b"\x00\x7f\x80\x8f\x90\x9f\xa0\xbf\xc0\xc1\xc2\xdf\xe0\xed\xef\xf0\xf4\xf5\xff"
    admission = encoded.Admission(**WIDE)
    ends = (b"", b"\x80", b"\xbf\x80", b"\x80\xc0", b"\x7f", b"\x80\x80\x80")
    for start in (b"", b"seven..", b"eight..."):
        for key in (start + bytes((a, b)) + end for a in edges for b in edges for end in ends):
            span = admission.take(pack(c.Get(key)), 0, NO_LIMIT, 0, False)
            assert (span is not None) == may_name(key, EVERYTHING, WIDE), key


def test_what_the_wire_protocol_cannot_count_is_not_admitted():
    limits = {"key_bytes_max": NO_LIMIT, "batch_keys_max": NO_LIMIT}
    for size, is_taken in ((65_535, True), (65_536, False)):
        keys = (b"k",) * size
        spread = c.Atomic((), (c.MGet(keys[1:]), c.Get(b"k")))
        for command in (c.Get(b"k" * size), c.Read(keys), spread):
            assert (take(pack(command), **limits) is not None) == is_taken


def test_only_writes_to_a_full_prefix_are_left_to_the_caller():
    keyspace = Keyspace()
    keyspace.table.set_quotas(((b"a/b/", 1), (b"a/", 1)))
    keyspace.apply([c.Set(b"a/1", b"")], NOW, want_results=False)
    for command, is_taken in (
        (c.Set(b"a/2", b""), False),
        (c.Rename(b"b", b"a/2"), False),
        (c.Exec((c.Set(b"b", b""), c.Incr(b"a/2"))), False),
        (c.Get(b"a/1"), True),
        (c.Set(b"a/b/1", b""), True),
        (c.Set(b"a", b""), True),
    ):
        assert (take(pack(command), table=keyspace.table) is not None) == is_taken, command
    with pytest.raises(ValueError, match="too many quotas"):
        keyspace.table.set_quotas(tuple((b"%d" % number, 1) for number in range(65)))


def test_an_error_in_the_test_of_a_cover_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        take(pack(c.Get(b"k")), readable=((), lambda _: 1 / 0))


def test_wrong_arguments_are_errors():
    data = pack(c.Get(b"k"))
    for offset in (-1, len(data) + 1):
        with pytest.raises(ValueError, match="outside"):
            take(data, offset=offset)
        with pytest.raises(ValueError, match="outside"):
            encoded.skip_command(data, offset)
    with pytest.raises(TypeError, match="prefix"):
        take(data, readable=(("text",), None))
    with pytest.raises(TypeError, match="native table"):
        take(data).execute(Keyspace(native=False), NOW)
    with pytest.raises(TypeError, match=r"Admission\.take"):
        encoded.Span.__new__(encoded.Span).logged()
    assert take(data, offset=len(data)) is None


def test_a_small_span_does_not_keep_a_large_buffer():
    data = pack(c.Incr(b"k"), c.Set(b"k", b"v" * 100_000))
    references = sys.getrefcount(data)
    span = take(data, weight_max=1)
    assert sys.getrefcount(data) == references
    assert_describes(span, [c.Incr(b"k")], 0)
    assert take(data).logged() is data


def test_a_pinned_value_outlives_writes_and_its_table():
    keyspace, value = Keyspace(), b"v" * 100
    keyspace.apply([c.Set(b"k", value), c.Set(b"small", b"v")], NOW, want_results=False)
    data = pack(c.Get(b"k"), c.Get(b"k"), c.Get(b"small"), c.Get(b"k"))
    assert take(data).pin_values(keyspace, NOW, 10, 99, NO_LIMIT) == []
    assert take(data).pin_values(keyspace, NOW, 10, 100, 100) == [value]
    # More than an entry can count.
    spans = [take(data) for _ in range(200)]
    views = [view for span in spans for view in span.pin_values(keyspace, NOW, 10, 100, NO_LIMIT)]
    assert_describes(spans[0], [c.Get(b"k")] * 2, 0)
    keyspace.apply([c.Expire(b"k", 5), c.Set(b"k", b"w" * 100), c.Clear()], NOW, want_results=False)
    del keyspace
    assert views == [value] * 400


def test_a_span_shrinks_to_the_commands_whose_values_reach_a_size():
    keyspace = Keyspace()
    keyspace.apply([c.Set(b"k", b"v" * 100)], NOW, want_results=False)
    guarded = c.Atomic((c.RevisionGuard(b"k", 0),), (c.Get(b"k"),), None)
    commands = [c.Exists(b"k"), c.Get(b"k"), c.MGet((b"k", b"none", b"k")), guarded, c.Get(b"k")]
    for total_max, count, total in ((0, 1, 0), (100, 2, 100), (101, 3, 300), (500, 4, 500)):
        span = take(pack(*commands))
        assert span.limit_values(keyspace, NOW, total_max) == total
        assert_describes(span, commands[:count], 0)


# Execution


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(6))
def test_both_forms_give_the_same_results_and_state(seed):
    """Objects on either table, spans, and a replay of what the spans logged."""
    chance, now_ms, failures = random.Random(seed), NOW, set()
    everyone = keyspaces(False, True, True, True, False, has_revisions=seed > 0)
    reference, native, leader, *followers = everyone
    for step in range(250):
        now_ms += chance.choice((0, 0, 1, 40, 1000))
        if seed == 1 and step == 200:
            now_ms = c.U64_MAX - 60_000
        count = chance.choice((1, 2, 5, 20))
        commands = [some_command(chance, reference, now_ms) for _ in range(count)]
        expected = reference.apply(commands, now_ms, want_results=True)
        # As text, since True equals 1.
        assert repr(native.apply(commands, now_ms, want_results=True)) == repr(expected)
        data, offset, results, log = pack(*commands), 0, [], b""
        while offset < len(data):
            if (span := take(data, offset=offset)) is None:
                command = commands[len(results)]
                results += leader.apply([command], now_ms, want_results=True)
                log += pack(command) * is_write(command)
                offset = encoded.skip_command(data, offset)
                continue
            outcome = span.execute(leader, now_ms)
            found = objects(outcome)
            parts = [part for each in found if type(each) is ExecResult for part in each.results]
            has_failure = any(isinstance(each, CommandFailure) for each in (*found, *parts))
            items = [item for each in (*found, *parts) for item in getattr(each, "items", ())]
            assert (found is outcome) == (has_failure or any(item.kind for item in items))
            atomics = [each for each in found if isinstance(each, AtomicResult)]
            assert span.conflict_count == sum(not each.succeeded for each in atomics)
            results += found
            log += span.logged()
            offset = span.end
        assert repr(results) == repr(expected)
        assert log == pack(*filter(is_write, commands))
        for follower in followers:
            follower.apply_encoded(b"head" + log, 4, sum(map(is_write, commands)), now_ms)
        state = state_of(reference, now_ms)
        lookups = [(each.table.hit_count, each.table.miss_count) for each in everyone]
        assert set(lookups[: -len(followers)]) == {lookups[0]}, commands
        assert set(lookups[-len(followers) :]) == {(0, 0)}
        assert all(state_of(other, now_ms) == state for other in everyone[1:]), commands
        failures |= {each.code for each in expected if isinstance(each, CommandFailure)}
    assert {code.code for code in failures} >= {"ENG-015", "ENG-016", "SRV-013"}
    assert FailureCode.VALUE_TOO_LARGE in failures


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_damaged_commands_are_refused_or_mean_the_same_to_both_forms(seed):
    chance, taken = random.Random(seed), 0
    reference, leader, python, native = keyspaces(False, True, False, True)
    for step in range(1, 2001):
        data = damaged(chance, pack(some_command(chance, reference, NOW)))
        if (span := take(data)) is not None:
            taken += 1
            commands = c.decode_concatenated(data[: span.end], 0, span.count)
            assert all(is_admitted(command, WIDE) for command in commands)
            expected = reference.apply(commands, NOW, want_results=True)
            assert repr(objects(span.execute(leader, NOW))) == repr(expected)
        try:
            python.apply_encoded(data, 0, 1, NOW)
        except CommandEncodingError:
            with pytest.raises(CommandEncodingError):
                native.apply_encoded(data, 0, 1, NOW)
        else:
            native.apply_encoded(data, 0, 1, NOW)
            assert encoded.skip_command(data + b"\0", 0) == len(data)
        if step % 20 == 0:
            assert state_of(leader, NOW) == state_of(reference, NOW)
            assert state_of(native, NOW) == state_of(python, NOW)
    assert taken > 100


def test_a_truncated_command_is_not_taken():
    chance = random.Random(0)
    (keyspace,) = keyspaces(True)
    admission = encoded.Admission(**WIDE)
    for _ in range(150):
        data = pack(some_command(chance, keyspace, NOW))
        for size in {*range(min(len(data), 80)), len(data) - 1}:
            assert admission.take(data[:size], 0, NO_LIMIT, 0, False) is None
            assert encoded.skip_command(data[:size], 0) == size


def test_a_value_of_any_type_is_skipped():
    sizes = (0, 1, 2, 3, 4, 8, 15, 16, 32, 256, 70_000)
    data = [pack(value) for value in (None, True, 1.5, *NUMBERS, *DELTAS)] + [b"\xca\0\0\0\0"]
    for size in sizes:
        extension = msgspec.msgpack.Ext(1, bytes(size))
        values = ("t" * size, bytes(size), [[]] * size, dict.fromkeys(range(size)), extension)
        data += map(pack, values)
    for value in data:
        assert encoded.skip_command(b"\0" + value + b"\0", 1) == 1 + len(value)
    assert encoded.skip_command(b"\x91" * 10**6 + b"\0\0", 0) == 10**6 + 1
    assert encoded.skip_command(b"\xdf\xff\xff\xff\xff\0\0", 0) == 7


@pytest.mark.medium
def test_a_bound_holds_to_the_byte():
    setup = [c.MSet(((b"k", b"value"), (b"n", b"1")))]
    reads = (c.MGet((b"k", b"none")), c.Add(b"n", 1), c.Add(b"n", 1, 9), c.Ttl(b"k"))
    for command in (
        c.GetDel(b"k"),
        c.Set(b"k", b"new", c.SetOptions(c.SetCondition.XX)),
        c.Exec(()),
        c.Exec((*reads, c.Del((b"k",)), c.Exists(b"k"))),
        c.ExecEach((c.Incr(b"k"), c.Append(b"k", b"!", 9), c.Stat((b"k", b"none")), reads[0])),
        c.Atomic((), reads),
        c.Atomic((c.RevisionGuard(b"k", 0), c.RevisionGuard(b"none", 0)), reads),
    ):
        reference, native = keyspaces(False, True)
        for bound in range(90):
            commands = [c.Del((b"n",)), *setup, c.Bounded(command, bound)]
            expected = reference.apply(commands, NOW, want_results=True)
            assert native.apply(commands, NOW, want_results=True) == expected
            assert state_of(native, NOW) == state_of(reference, NOW)


def test_a_read_fails_if_its_reply_exceeds_the_limit():
    (keyspace,) = keyspaces(True)
    keyspace.apply([c.Set(b"k", b"v" * 600)], NOW, want_results=False)
    get, keys = c.Get(b"k"), (b"k", b"none", b"k")
    conflict = c.Atomic((c.RevisionGuard(b"k", 0),), ())
    for read in (c.MGet(keys), c.Read(keys), c.Exec((get, get)), c.Atomic((), (get,)), conflict):
        value, result = keyspace.apply([get, read], NOW, want_results=True)
        size, data = reply_bytes(result), pack(get, read, get)
        fitting = take(data, reply_bytes_max=size).execute(keyspace, NOW)
        assert objects(fitting) == [value, result, value]
        failure = CommandFailure(FailureCode.REPLY_TOO_LARGE, b"", b"", size, size - 1)
        assert take(data, reply_bytes_max=size - 1).execute(keyspace, NOW) == [
            value,
            failure,
            value,
        ]


def test_a_reply_that_is_too_large_is_not_built():
    (keyspace,) = keyspaces(True)
    keyspace.apply([c.Set(b"k", bytes(2**20))], NOW, want_results=False)
    keyspace.reply_bytes_max = 2**21
    reads = (c.MGet((b"k",) * 30),) * 10
    span = take(pack(c.Exec(reads)), reply_bytes_max=2**21)
    # The second runs in Python.
    commands = [c.Exec(reads), c.Exec((c.DbSize(), *reads))]
    tracemalloc.start()
    try:
        results = span.execute(keyspace, NOW) + keyspace.apply(commands, NOW, want_results=True)
        assert tracemalloc.get_traced_memory()[1] < 2**23
    finally:
        tracemalloc.stop()
    assert [result.code for result in results] == [FailureCode.REPLY_TOO_LARGE] * 3


def test_reads_stop_behind_the_result_that_reaches_the_size():
    (keyspace,) = keyspaces(True)
    keyspace.apply([c.Set(b"k", b"v" * 995)], NOW, want_results=False)
    reads = [c.Exec((c.Exists(b"k"),)), *[c.Get(b"k")] * 100, c.Exec(())]
    for bytes_max, count in ((1, 1), (8, 2), (20_007, 21), (20_008, 22), (0, 102)):
        span = take(b"head" + pack(*reads), offset=4)
        results = objects(span.execute(keyspace, NOW, bytes_max))
        assert results == keyspace.apply(reads[:count], NOW, want_results=True)
        assert_describes(span, reads[:count], 4)


def test_a_read_returns_the_value_from_before_a_later_write():
    (keyspace,) = keyspaces(True)
    old, new = b"o" * 5000, b"n" * 5000
    data = pack(c.Set(b"k", old), c.Get(b"k"), c.Set(b"k", new), c.Get(b"k"))
    assert objects(take(data).execute(keyspace, NOW, 1)) == [Answer.OK, old, Answer.OK, new]


def test_malformed_results_are_an_error():
    (keyspace,) = keyspaces(True)
    results = take(pack(c.Atomic((), (c.MGet((b"a", b"b")), c.Ttl(b"a"))))).execute(keyspace, NOW)
    nested, endless = b"\x09\0\0\0\x01" * 10**5, b"\x06\xff\xff\xff\xff"
    for data in (*(results[:size] for size in range(1, len(results))), b"\x63", nested, endless):
        with pytest.raises(ValueError, match="not results"):
            encoded.decode_results(data)


@pytest.mark.parametrize("native", [False, True])
def test_a_replay_of_other_bytes_than_announced_changes_nothing(native):
    keyspace, data = Keyspace(native=native), pack(c.Incr(b"k"), c.Incr(b"k"))
    for commands, count in ((data, 1), (data, 3), (data[:-1], 2), (data + b"\0", 2)):
        with pytest.raises(CommandEncodingError):
            keyspace.apply_encoded(commands, 0, count, NOW)
    assert keyspace.key_count(NOW) == 0


def test_numbers_beyond_messagepack_are_left_to_the_reference():
    commands = [c.Set(b"k", b"1"), c.Expire(b"k", 2**70), c.Add(b"k", 2**70), c.Ttl(b"k")]
    reference, native = keyspaces(False, True)
    expected = reference.apply(commands, NOW, want_results=True)
    assert native.apply(commands, NOW, want_results=True) == expected


def test_a_failed_allocation_is_an_error_that_rolls_the_transaction_back():
    from vaylix_storage.keyspace.native._native import fail_allocation  # noqa: PLC0415

    setup = [c.Set(b"large", b"v" * 20_000), c.Set(b"n", b"1", c.SetOptions(ttl_ms=50))]
    parts = (
        c.MSet(tuple((b"%d" % number, b"v") for number in range(20))),
        *(c.Add(b"n", 10**9), c.Rename(b"n", b"m"), c.Expire(b"3", 9), c.Del((b"4", b"5"))),
        *(c.Get(b"large"), c.Get(b"large"), c.GetDel(b"large"), c.Persist(b"m")),
    )
    for transaction in (c.Exec(parts), c.Atomic((), parts)):
        command = c.Bounded(transaction, 2**20)
        reference, native = keyspaces(False, True, has_revisions=False)
        for keyspace in (reference, native):
            keyspace.apply(setup, NOW, want_results=False)
        span, results, failures = take(pack(command)), None, 0
        while results is None:
            assert state_of(native, NOW) == state_of(reference, NOW)
            fail_allocation(failures)
            try:
                results = span.execute(native, NOW)
            except MemoryError:
                failures += 1
            finally:
                fail_allocation(-1)
        assert failures > 20
        assert objects(results) == reference.apply([command], NOW, want_results=True)
        assert state_of(native, NOW) == state_of(reference, NOW)


def test_a_failed_allocation_also_rolls_back_a_transaction_of_the_reference():
    from vaylix_storage.keyspace.native._native import fail_allocation  # noqa: PLC0415

    writes = (c.Set(b"a", b"1"), c.Set(b"b", b"2"))
    transaction = c.Exec((*writes, c.DbSize()))
    atomic = c.Atomic((), writes, c.Once(b"once", 1000, b"digest"))
    for command in (transaction, c.Bounded(transaction, 2**20), atomic):
        keyspace, results, failures = Keyspace(native=True), None, 0
        while results is None:
            assert keyspace.key_count(NOW) == 0
            fail_allocation(failures)
            try:
                results = keyspace.apply([command], NOW, want_results=True)
            except MemoryError:
                failures += 1
            finally:
                fail_allocation(-1)
        assert failures > 2
        assert keyspace.values([b"a", b"b"], NOW) == [b"1", b"2"]


def test_a_single_read_is_executed_in_one_call_and_nothing_else_is():
    (keyspace,) = keyspaces(True)
    keyspace.apply([c.Set(b"a", b"1"), c.Set(b"a/large", b"x" * 200)], NOW, want_results=False)
    before = state_of(keyspace, NOW)
    limits = {"readable": ((b"a",), None), "reply_bytes_max": 100}
    execute = encoded.Admission(**WIDE | limits).execute_single_read
    for read in (c.Get(b"a"), c.Get(b"absent"), c.Exists(b"a"), c.MGet((b"a", b"absent"))):
        expected = take(pack(read)).execute(keyspace, NOW)
        assert execute(pack(read), keyspace, NOW) == (read.__struct_config__.tag, expected)
    for other in (
        b"",
        pack(c.Get(b"a"))[:-1],
        pack(c.Get(b"a"), c.Get(b"a")),
        pack(c.Get(b"b")),
        pack(c.Get(b"a/large")),
        pack(c.Incr(b"a")),
        pack(c.Read((b"a",))),
        pack(c.Exec((c.Get(b"a"),))),
    ):
        assert execute(other, keyspace, NOW) is None
    assert state_of(keyspace, NOW) == before
