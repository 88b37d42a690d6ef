"""Writes whose reply the client could not take change nothing."""

from __future__ import annotations

import pytest

from vaylix_storage import (
    CommandFailure,
    ExecResult,
    FailureCode,
    Keyspace,
    Result,
    ScanPage,
    reply_bytes,
)
from vaylix_storage.commands import (
    Bounded,
    Command,
    Del,
    Exec,
    Exists,
    GetDel,
    GetEx,
    List,
    MGet,
    Scan,
    Set,
    SetOptions,
)

NOW = 1_700_000_000_000


def run(keyspace: Keyspace, *commands: Command, now_ms: int = NOW) -> list[Result]:
    return keyspace.apply(commands, now_ms, want_results=True)


def one(keyspace: Keyspace, command: Command, now_ms: int = NOW) -> Result:
    (result,) = keyspace.apply([command], now_ms, want_results=True)
    return result


@pytest.fixture
def live() -> Keyspace:
    """`k` = v that expires at NOW + 5000, `p` = w without expiry."""
    keyspace = Keyspace()
    run(keyspace, Set(b"k", b"v", SetOptions(ttl_ms=5000)), Set(b"p", b"w"))
    return keyspace


BOUNDED = {
    # The command, and what the payload of its reply takes.
    "getdel": (GetDel(b"k"), 4 + 1),
    "getex": (GetEx(b"k", persist=True), 4 + 1),
    "set": (Set(b"k", b"new", SetOptions(return_previous=True)), 4 + 1),
    "exec": (
        Exec(
            (
                Set(b"new", b"12345"),
                Del((b"p", b"new")),
                Exists(b"k"),
                MGet((b"k", b"p")),
                List(),
                GetDel(b"k"),
            )
        ),
        4 + 6 + 0 + 8 + 1 + (4 + 6 + 1) + (4 + 8) + 5,
    ),
}


@pytest.mark.parametrize("name", BOUNDED)
def test_a_write_whose_reply_cannot_be_delivered_changes_nothing(live: Keyspace, name: str) -> None:
    command, size = BOUNDED[name]
    before = live.list_all(NOW, 10**6), live.ttl(b"k", NOW), live.version(b"k", NOW)
    refused = one(live, Bounded(command, size - 1))
    assert isinstance(refused, CommandFailure)
    assert (refused.code, refused.reply_bytes_max) == (FailureCode.REPLY_TOO_LARGE, size - 1)
    assert refused.reply_bytes >= size
    assert before == (live.list_all(NOW, 10**6), live.ttl(b"k", NOW), live.version(b"k", NOW))
    result = one(live, Bounded(command, size))
    assert not isinstance(result, CommandFailure)
    assert reply_bytes(result) == size


@pytest.mark.parametrize("name", BOUNDED)
def test_replicas_that_owe_no_reply_refuse_the_same(live: Keyspace, name: str) -> None:
    command, size = BOUNDED[name]
    before = live.list_all(NOW, 10**6)
    live.apply([Bounded(command, size - 1)], NOW, want_results=False)
    assert live.list_all(NOW, 10**6) == before
    live.apply([Bounded(command, size)], NOW, want_results=False)
    assert live.version(b"k", NOW) != 1 or live.ttl(b"k", NOW) != 5


def test_a_scan_whose_keys_do_not_fit_is_postponed_and_undoes_nothing(live: Keyspace) -> None:
    exec_ = Exec((Set(b"new", b""), Scan(0), Scan(0)))
    whole = one(live, Bounded(exec_, 1000))
    assert isinstance(whole, ExecResult)
    first, second = whole.results[1:]
    assert first == second == live.scan(0, None, None, NOW)
    size = reply_bytes(whole)
    for bytes_max, fitting in ((size, 2), (size - 1, 1), (size - 12, 0)):
        result = one(live, Bounded(exec_, bytes_max))
        assert isinstance(result, ExecResult)
        assert reply_bytes(result) <= bytes_max
        pages = [page for page in result.results if isinstance(page, ScanPage)]
        assert [bool(page.keys) for page in pages] == [index < fitting for index in range(2)]
        assert live.scan(pages[1].cursor, None, None, NOW).keys in ([], first.keys)


def test_a_list_that_is_too_large_does_not_undo_an_exec() -> None:
    keyspace = Keyspace(list_bytes_max=20)
    result = one(keyspace, Exec((Set(b"a", b"x" * 30), List())))
    assert isinstance(result, ExecResult)
    assert isinstance(result.results[1], CommandFailure)
    assert keyspace.exists(b"a", NOW)
