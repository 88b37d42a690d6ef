"""`ExecEach` and the commands that came with it, in both forms of the keyspace."""

import tracemalloc

import pytest

from vaylix_storage import Answer, CommandFailure, ExecResult, FailureCode, Item, Keyspace, Sum
from vaylix_storage import commands as c
from vaylix_storage.encoded import IS_NATIVE

NOW = 1_700_000_000_000


@pytest.fixture(params=sorted({False, IS_NATIVE}))
def apply(request):
    keyspace = Keyspace(native=request.param)
    return lambda *commands, now_ms=NOW: keyspace.apply(commands, now_ms, want_results=True)


def test_a_failing_command_does_not_stop_the_others(apply):
    each = c.ExecEach((c.Set(b"a", b"x"), c.Add(b"a", 1), c.Add(b"b", 2)))
    failure = CommandFailure(FailureCode.NOT_AN_INTEGER, b"a", b"x")
    assert apply(each) == [ExecResult((Answer.OK, failure, Sum(2, None)))]
    assert apply(c.MGet((b"a", b"b"))) == [(b"x", b"2")]


def test_a_transaction_whose_reply_is_too_large_changes_nothing(apply):
    each = c.ExecEach((c.Append(b"a", b"x" * 50, 99), c.Get(b"a")))
    _, failure, value = apply(c.Set(b"a", b"1"), c.Bounded(each, 50), c.Get(b"a"))
    assert (failure.code, value) == (FailureCode.REPLY_TOO_LARGE, b"1")


# Python carries out the last, since it has a command on all keys.
@pytest.mark.parametrize("wrap", [c.ExecEach, c.Exec, lambda parts: c.Exec((c.DbSize(), *parts))])
def test_a_transaction_keeps_no_copy_of_a_value_for_a_change_of_its_expiry(apply, wrap):
    keys = [b"%d" % number for number in range(8)]
    apply(*[c.Set(key, bytes(2**18)) for key in keys])
    changes = [(c.Expire(key, 5), c.Persist(key), c.ExpireAt(key, NOW + 7)) for key in keys]
    tracemalloc.start()
    try:
        apply(wrap(sum(changes, ()) * 4))
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()
    assert apply(c.DbSize(), now_ms=NOW + 6) + apply(c.DbSize(), now_ms=NOW + 7) == [8, 0]


@pytest.mark.skipif(not IS_NATIVE, reason="no native table, or VAYLIX_PURE is set")
def test_a_transaction_does_not_copy_a_value_to_change_a_part():
    keyspace = Keyspace(native=True)
    patches = (c.Append(b"k", b"x" * 20, 2**21), c.SetRange(b"k", b"y", 2**21, 5)) * 8
    tracemalloc.start()
    try:
        keyspace.apply([c.SetRange(b"k", b"v", 2**21, 2**20)], NOW, want_results=False)
        tracemalloc.reset_peak()
        keyspace.apply([c.ExecEach(patches)], NOW, want_results=False)
        assert tracemalloc.get_traced_memory()[1] < 2**21
    finally:
        tracemalloc.stop()
    assert keyspace.get(b"k", NOW) == b"\0" * 5 + b"y" + bytes(2**20 - 6) + b"v" + b"x" * 160


def test_a_transaction_that_is_taken_back_restores_the_parts_that_it_changed(apply):
    apply(c.Set(b"k", b"abcdef", c.SetOptions(ttl_ms=9)))
    read = c.Read((b"k", b"new"))
    before, parts = apply(read), []
    for key in read.keys:
        parts += [
            c.SetRange(key, b"XYZ", 9999, 4),
            c.Expire(key, 99),
            c.Append(key, bytes(999), 9999),
        ]
        parts += [c.SetRange(key, b"Q", 9999, 0), c.SetRange(key, b"Z", 9999, 5000)]
    (failure,) = apply(c.Bounded(c.ExecEach((*parts, c.Get(b"k"))), 1000))
    assert (failure.code, apply(read)) == (FailureCode.REPLY_TOO_LARGE, before)
    assert apply(c.DbSize(), now_ms=NOW + 9) == [0]


def test_a_transaction_that_is_taken_back_restores_each_expiry(apply):
    keys = tuple([b"%d" % ttl_ms for ttl_ms in range(300)])
    apply(*[c.Set(key, b"v", c.SetOptions(ttl_ms=int(key) or None)) for key in keys])
    before = apply(c.Stat(keys))
    parts = [c.Expire(key, 1000 - int(key)) for key in keys]
    parts += [c.Append(b"1", b"w", 9), c.Persist(b"1"), c.Persist(b"2"), c.Del((b"2",))]
    (failure,) = apply(c.Bounded(c.ExecEach((*parts, c.MGet(keys))), 1000))
    assert (failure.code, apply(c.Stat(keys))) == (FailureCode.REPLY_TOO_LARGE, before)
    for passed_ms in (1, 100, 299, 1000):
        assert apply(c.DbSize(), now_ms=NOW + passed_ms) == [max(1, 300 - passed_ms)]


def test_a_value_grows_up_to_its_limit_and_keeps_its_expiry(apply):
    apply(c.Set(b"k", b"ab", c.SetOptions(ttl_ms=500)))
    assert apply(c.Append(b"k", b"c", 999), c.SetRange(b"k", b"X", 999, 1)) == [3, 3]
    assert apply(c.SetRange(b"k", b"z", 999, 998), c.StrLen(b"k")) == [999, 999]
    failure, value = apply(c.Append(b"k", b"!", 999), c.Get(b"k"))
    assert "would have 1000 bytes, and may have 999" in failure.message
    assert value == b"aXc" + bytes(995) + b"z"
    assert apply(c.Stat((b"k",)))[0].items == (Item(b"k", b"", 1, NOW + 500),)
    assert apply(c.DbSize(), now_ms=NOW + 500) == [0]


def test_only_append_creates_a_key_from_an_empty_value(apply):
    apply(c.Append(b"a", b"", 9), c.SetRange(b"b", b"", 9, 99))
    assert apply(c.MGet((b"a", b"b"))) == [(b"", None)]


@pytest.mark.parametrize(
    ("ttl_ms", "passing"), [(None, "NX LT"), (999, "XX GT"), (1000, "XX"), (1001, "XX LT")]
)
def test_an_expiry_changes_only_if_its_condition_holds(apply, ttl_ms, passing):
    for condition in c.ExpireCondition:
        passes = condition.name in passing
        for time_ms, is_absolute in ((1000, False), (NOW + 1000, True)):
            store = c.Set(b"k", b"v", c.SetOptions(ttl_ms=ttl_ms))
            expire = c.ExpireIf(b"k", time_ms, is_absolute, condition)
            _, result, after = apply(store, expire, c.Stat((b"k",)))
            expected = NOW + 1000 if passes else ttl_ms and NOW + ttl_ms
            assert (result, after.items[0].expires_at_ms) == (passes, expected or 0)
            assert apply(c.Del((b"k",)), expire) == [1, False]
