"""ATOMIC with its guards and ONCE, ADD, and expiry at a point in time."""

from __future__ import annotations

import msgspec
import pytest

from vaylix_storage import (
    Answer,
    AtomicResult,
    CommandFailure,
    FailureCode,
    Item,
    Keyspace,
    KeyspaceDump,
    Sum,
    load_keyspace_chunk,
    request_digest,
)
from vaylix_storage import commands as c
from vaylix_storage.operations import is_write

NOW = 1_700_000_000_000
FLOOR = NOW * 1024
LOCK = Item(b"lock", b"me", FLOOR, NOW + 1000)
HOLDS, FAILS = c.RevisionGuard(b"lock", FLOOR), c.RevisionGuard(b"lock", 0)
IN_USE = CommandFailure(FailureCode.ONCE_KEY_IN_USE, b"done")
COUNT = c.Add(b"n", 1)


@pytest.fixture
def keyspace() -> Keyspace:
    """Holds `LOCK`."""
    keyspace = Keyspace()
    keyspace.enable_revisions()
    run(keyspace, c.Set(b"lock", b"me", c.SetOptions(ttl_ms=1000)))
    return keyspace


def run(keyspace: Keyspace, command: c.Command, now_ms: int = NOW):
    return keyspace.apply([command], now_ms, want_results=True)[0]


def item(keyspace: Keyspace, key: bytes, now_ms: int = NOW) -> Item:
    return run(keyspace, c.Read((key,)), now_ms).items[0]


def once(*commands: c.AtomicPart, guard: c.Guard = HOLDS, user: str = "ada") -> c.Atomic:
    digest = request_digest(user, (guard,), commands)
    return c.Atomic((guard,), commands, c.Once(b"done", 500, digest))


def repeated(result: AtomicResult, now_ms: int = NOW) -> AtomicResult:
    return msgspec.structs.replace(result, now_ms=now_ms, items=(), is_repeat=True)


@pytest.mark.parametrize(
    ("guard", "holds"),
    [
        (c.RevisionGuard(b"lock", FLOOR), True),
        (c.RevisionGuard(b"lock", FLOOR - 1), False),
        (c.RevisionGuard(b"lock", 0), False),
        (c.RevisionGuard(b"absent", 0), True),
        (c.RevisionGuard(b"absent", 1), False),
        (c.RevisionGuard(b"lock", FLOOR, NOW + 1000), True),
        (c.RevisionGuard(b"lock", FLOOR, NOW + 999), False),
        (c.RevisionGuard(b"lock", FLOOR, 0), False),
        (c.RevisionGuard(b"lock", 1, NOW + 1000), False),
        (c.ValueGuard(b"lock", b"me"), True),
        (c.ValueGuard(b"lock", b"you"), False),
        (c.ValueGuard(b"absent", b""), False),
    ],
)
def test_commands_run_only_if_all_guards_hold(keyspace: Keyspace, guard: c.Guard, holds) -> None:
    result = run(keyspace, c.Atomic((HOLDS, guard), (c.Set(b"k", b"v"), c.Get(b"k"))))
    if holds:
        assert result == AtomicResult(NOW, True, FLOOR + 1, (Answer.OK, b"v"), (), False)
        assert item(keyspace, b"k") == Item(b"k", b"v", FLOOR + 1, 0)
    else:
        assert result == AtomicResult(NOW, False, 0, (), (LOCK, item(keyspace, guard.key)), False)
        assert item(keyspace, b"k") == Item(b"k", None, 0, 0)


def test_an_expired_holder_cannot_prolong_its_lock_or_that_of_the_next(keyspace: Keyspace) -> None:
    renew, later = c.Atomic((HOLDS,), (c.Expire(b"lock", 1000),)), NOW + 1999
    assert run(keyspace, renew, NOW + 999).succeeded
    assert item(keyspace, b"lock", later - 1).revision == FLOOR
    assert not run(keyspace, renew, later).succeeded
    assert run(keyspace, c.Atomic((FAILS,), (c.Set(b"lock", b"me"),)), later).revision > FLOOR
    assert not run(keyspace, renew, later).succeeded


def test_an_atomic_without_writes_is_a_read(keyspace: Keyspace) -> None:
    command = c.Atomic((HOLDS,), (c.Get(b"lock"),))
    assert not is_write(command)
    assert run(keyspace, command) == AtomicResult(NOW, True, 0, (b"me",), (), False)


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (c.Atomic((), (COUNT, c.Incr(b"lock"))), FailureCode.NOT_AN_INTEGER),
        (once(COUNT, c.Add(b"lock", 1)), FailureCode.NOT_AN_INTEGER),
        (c.Bounded(c.Atomic((), (c.GetDel(b"lock"),)), 25), FailureCode.REPLY_TOO_LARGE),
        (c.Bounded(once(COUNT, guard=FAILS), 25), FailureCode.REPLY_TOO_LARGE),
    ],
)
def test_an_atomic_that_fails_changes_nothing(keyspace: Keyspace, command, code) -> None:
    before = keyspace.table.entries()
    assert run(keyspace, command).code is code
    assert keyspace.table.entries() == before


def test_a_repeat_runs_nothing_and_gets_the_recorded_reply(keyspace: Keyspace) -> None:
    command = once(
        c.Add(b"n", -5, c.U64_MAX),
        c.Add(b"m", 1),
        c.Decr(b"d"),
        c.Set(b"k", b"v"),
        c.SetNx(b"k", b"w"),
        c.Ttl(b"k"),
        c.Del((b"lock",)),
    )
    result = run(keyspace, command)
    assert result.results == (Sum(-5, c.U64_MAX - NOW), Sum(1, None), -1, Answer.OK, False, -1, 1)
    before = keyspace.table.entries()
    repeat = run(keyspace, command, NOW + 499)
    assert repeat == repeated(result, NOW + 499)
    assert list(map(type, repeat.results)) == list(map(type, result.results))
    assert keyspace.table.entries() == before


def test_the_record_is_an_ordinary_key_that_expires(keyspace: Keyspace) -> None:
    result = run(keyspace, once(COUNT))
    record = item(keyspace, b"done")
    assert (record.revision, record.expires_at_ms) == (result.revision, NOW + 500)
    loaded, dump = Keyspace(), KeyspaceDump(keyspace.begin_iteration())
    for plain, _ in iter(dump.next_chunk, None):
        load_keyspace_chunk(loaded, plain)
    assert run(loaded, once(COUNT)) == repeated(result)
    assert run(loaded, once(COUNT), NOW + 500).results == (Sum(2, None),)


def test_a_delayed_duplicate_does_not_run_after_its_guard_has_failed(keyspace: Keyspace) -> None:
    command = once(COUNT, guard=FAILS)
    result = run(keyspace, command)
    assert result.items == (LOCK,)
    run(keyspace, c.Del((b"lock",)))
    assert run(keyspace, command) == repeated(result)
    assert keyspace.get(b"n", NOW) is None


def test_another_request_runs_after_a_recorded_failure(keyspace: Keyspace) -> None:
    run(keyspace, once(COUNT, guard=FAILS))
    result = run(keyspace, once(COUNT))
    assert result.results == (Sum(1, None),)
    assert run(keyspace, once(COUNT)) == repeated(result)


@pytest.mark.parametrize(
    "other", [once(c.Add(b"n", 2)), once(COUNT, guard=FAILS), once(COUNT, user="eve")]
)
def test_another_request_or_user_is_an_error_after_a_success(keyspace: Keyspace, other) -> None:
    run(keyspace, once(COUNT))
    before = keyspace.table.entries()
    assert run(keyspace, other) == IN_USE
    assert keyspace.table.entries() == before


FORGED = once(COUNT, c.Del((b"k",)))


def record(*fields: object, raw: bytes = b"") -> bytes:
    return b"vaylix-once-1:" + msgspec.msgpack.encode((FORGED.once.digest, *fields)) + raw


def test_a_writer_of_the_key_can_forge_the_record(keyspace: Keyspace) -> None:
    run(keyspace, c.Set(b"done", record(True, 5, [[7, None], 1])))
    assert run(keyspace, FORGED) == AtomicResult(NOW, True, 5, (Sum(7, None), 1), (), True)


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"a value",
        b"vaylix-once-1:",
        record(True, 5, [[7, None], 1])[:-1],
        record(True, 5, [[7, None], 1], raw=b"\0"),
        record(True, 5, [[7, None], 1], "more"),
        record(True, 5, [[7, None]]),
        record(True, 5, [[7, None], 1, 1]),
        record(False, 0, [[7, None], 1]),
        record(True, -1, [[7, None], 1]),
        record(True, 2**53, [[7, None], 1]),
        record(True, 5, [[2**63, None], 1]),
        record(True, 5, [[7, -1], 1]),
        record(True, 5, [[7, None], -1]),
        record(True, 5, [[7, None], 2**63]),
        record(True, 5, [[7, None], b"value"]),
        record(True, 5, [1, [7, None]]),
        record(True, 5, [[7, None], "x"])[:-1] + b"\xff",
        record(True, 5, [[7, None], None])[:-1] + b"\x91" * 100_000 + b"\0",
    ],
    ids=lambda value: value[-12:].hex(),
)
def test_any_other_content_of_the_key_is_an_error(keyspace: Keyspace, value: bytes) -> None:
    run(keyspace, c.Set(b"done", value))
    before = keyspace.table.entries()
    assert run(keyspace, FORGED) == IN_USE
    assert keyspace.table.entries() == before


def test_add_keeps_the_expiry_and_sets_one_only_where_there_is_none(keyspace: Keyspace) -> None:
    assert run(keyspace, c.Add(b"n", 5)) == Sum(5, None)
    assert run(keyspace, c.Add(b"n", -7, 100)) == Sum(-2, 100)
    assert run(keyspace, c.Add(b"n", 0, 100), NOW + 30) == Sum(-2, 70)
    assert run(keyspace, c.Add(b"n", 2), NOW + 99) == Sum(0, 1)
    assert keyspace.version(b"n", NOW + 99) == 4
    assert run(keyspace, c.Add(b"n", 1, 100), NOW + 100) == Sum(1, 100)


@pytest.mark.parametrize("value", [b"007", b"+1", b"-0", b"", b" 1", b"1_0", b"1.0", b"9" * 5000])
def test_add_refuses_what_is_no_canonical_decimal(keyspace: Keyspace, value: bytes) -> None:
    run(keyspace, c.Set(b"n", value))
    assert run(keyspace, COUNT) == CommandFailure(FailureCode.NOT_AN_INTEGER, b"n", value[:256])
    assert keyspace.get(b"n", NOW) == value


@pytest.mark.parametrize(("limit", "step"), [(2**63 - 1, 1), (-(2**63), -1)])
def test_add_stays_within_64_bits(keyspace: Keyspace, limit: int, step: int) -> None:
    assert run(keyspace, c.Add(b"n", limit)) == Sum(limit, None)
    assert run(keyspace, c.Add(b"n", step)) == CommandFailure(FailureCode.NUMERIC_OVERFLOW, b"n")
    assert run(keyspace, c.Add(b"n", -step)) == Sum(limit - step, None)


@pytest.mark.parametrize("expires_at_ms", [0, NOW, NOW + 1, c.U64_MAX])
def test_a_key_expires_at_the_given_time(keyspace: Keyspace, expires_at_ms: int) -> None:
    assert run(keyspace, c.ExpireAt(b"absent", expires_at_ms)) is False
    assert run(keyspace, c.ExpireAt(b"lock", expires_at_ms)) is True
    alive, gone = Item(b"lock", b"me", FLOOR, expires_at_ms), Item(b"lock", None, 0, 0)
    assert item(keyspace, b"lock") == (alive if expires_at_ms > NOW else gone)
