"""What commands on an excerpt ask of the ATOMIC, and what Valkey's clock and limits cannot show."""

import tracemalloc

import pytest

from support.resp import evaluated
from vaylix_protocol import Del, ExpireMs, Item, MSet, Persist, RevisionGuard
from vaylix_resp._commands._excerpt import Excerpt
from vaylix_resp._wire.values import OK

NOW_MS = 1_000_000


def after(*commands, value_bytes_max=100):
    """Return an excerpt on which commands have run, and the last reply."""
    items = [Item(b"lock", b"me", 7, NOW_MS + 1499), Item(b"n", b"1", 8, 0), Item(b"x", None, 0, 0)]
    excerpt = Excerpt(items, NOW_MS, value_bytes_max)
    return excerpt, [evaluated(excerpt, command) for command in commands][-1]


@pytest.mark.parametrize(
    ("command", "write"),
    [
        ("PEXPIRE lock 5000 GT", ExpireMs(b"lock", NOW_MS + 5000, is_absolute=True)),
        ("GETEX lock PXAT 2000000", ExpireMs(b"lock", 2_000_000, is_absolute=True)),
        ("PERSIST lock", Persist(b"lock")),
        ("PEXPIRE lock 0", Del((b"lock",))),
    ],
)
def test_a_change_of_the_expiry_does_not_write_the_value(command, write):
    excerpt, _ = after(command)
    assert excerpt.writes(256) == (write,)
    assert excerpt.guards() == (RevisionGuard(b"lock", 7, NOW_MS + 1499),)


def test_only_what_was_read_is_guarded():
    excerpt, _ = after("SET lock you", "GET lock", "EXISTS x")
    assert excerpt.guards() == (RevisionGuard(b"x", 0, 0),)


def test_a_key_that_is_overwritten_and_deleted_is_deleted_even_if_it_was_absent():
    assert after("SET x 1", "DEL x")[0].writes(256) == (Del((b"x",)),)
    assert after("SETNX x 1", "DEL x")[0].writes(256) == ()


def test_writes_are_split_at_the_limit_of_keys():
    excerpt, _ = after("MSET lock 1 n 2 x 3")
    assert excerpt.writes(2) == (MSet(((b"lock", b"1"), (b"n", b"2"))), MSet(((b"x", b"3"),)))


@pytest.mark.parametrize(
    ("commands", "reply"),
    [
        (["TTL lock"], 1),
        (["PEXPIRE lock 1500", "TTL lock"], 2),
        (["PEXPIREAT lock 2000499", "EXPIRETIME lock"], 2000),
        (["PEXPIRE lock 1499 GT"], 0),
        (["PEXPIRE lock 1499 LT"], 0),
        (["INCRBYFLOAT x 0.1", "INCRBYFLOAT x 0.2"], b"0.3"),
        (["INCRBYFLOAT x -1e-30"], b"0"),
        (["SET x 5 PX 10", "INCR x", "PTTL x"], 10),
        (["SETRANGE x 99 y"], 100),
        ([["SET", "x", "y" * 100]], OK),
    ],
)
def test_times_floats_and_sizes_are_exact(commands, reply):
    assert after(*commands)[1] == reply


@pytest.mark.parametrize(
    "command",
    [
        "SETRANGE x 100 y",
        "SETRANGE x 500000000 y",
        f"SETRANGE x {2**63 - 1} y",
        ["APPEND", "n", "y" * 100],
        ["MSET", "n", "2", "x", "y" * 101],
        "INCRBYFLOAT n 1e200",
    ],
)
def test_a_value_that_would_be_too_large_is_refused_before_it_is_built(command):
    tracemalloc.start()
    try:
        excerpt, reply = after(command)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert "--max-value-bytes" in reply.text
    assert excerpt.writes(256) == ()
    assert peak_bytes < 50_000_000


def test_written_bytes_count_the_last_value_of_each_key():
    excerpt, _ = after("SET x 12345", "APPEND x 6", "APPEND n 2", "SET lock you", "DEL lock")
    assert excerpt.written_bytes == 8
