"""Commands of Redis that stand for a command of the text language."""

import pytest

from vaylix_protocol import CommandError
from vaylix_protocol.grammar import (
    command_phrase,
    completions,
    parse_command,
    parse_typed_line,
    suggestion,
    usage_hint,
)


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        ("bgsave", "snapshot"),
        ("decrby n 5", "add n -5"),
        ("decrby n -5", "add n 5"),
        ("echo hello", "ping hello"),
        ("FLUSHALL", "clear"),
        ("getset k v", "set k v get"),
        ("incrby n -5", "add n -5"),
        ("keys a*", "scan 0 match a* count 4096"),
        ("psetex k 5 v", "set k v px 5"),
        ("setex k 5 'a b'", 'set k "a b" ex 5'),
        ("setex <value> 5 ex", "set <value> ex ex 5"),
        ("unlink a b c", "del a b c"),
    ],
)
def test_a_command_of_redis_is_the_command_that_it_stands_for(line, meaning):
    assert parse_typed_line(line) == parse_command(meaning)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("keys", "usage: keys <pattern>"),
        ("setex k 5 v nx", "usage: setex <key> <seconds> <value>"),
        ("setex k v 5", "seconds"),
        ("psetex k 0 v", "millis"),
        ("unlink", "usage: unlink"),
        ("decrby n x", "delta"),
        (f"decrby n {-(2**63)}", "delta"),
    ],
)
def test_wrong_operands_are_reported_in_the_terms_of_that_command(line, why):
    with pytest.raises(CommandError, match=why):
        parse_typed_line(line)
    assert suggestion(line) == ""


def test_a_command_of_redis_is_completed_where_no_other_fits():
    assert (completions("ke"), completions("incr")) == (("keys",), ("incr",))
    assert (usage_hint("setex"), command_phrase("keys *")) == ("<key> <seconds> <value>", "keys")
