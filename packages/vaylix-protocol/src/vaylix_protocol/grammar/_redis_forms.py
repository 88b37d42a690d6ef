"""Commands of Redis that are another way to write a command of this language."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_protocol.errors import CommandError, ErrorCode
from vaylix_protocol.grammar._errors import parse_number, parse_signed, wrong_arity
from vaylix_protocol.grammar._lexer import fold

if TYPE_CHECKING:
    from collections.abc import Sequence


class RedisForm(NamedTuple):
    """The usage of a command of Redis, and the command that it stands for."""

    usage: str
    meaning: str


REDIS_FORMS: Final = {
    usage.split()[0]: RedisForm(usage, meaning)
    for usage, meaning in (
        ("bgsave", "snapshot"),
        ("decrby <key> <delta>", "add <key> -<delta>"),
        ("echo <message>", "ping <message>"),
        ("flushall", "clear"),
        ("getset <key> <value>", "set <key> <value> get"),
        ("incrby <key> <delta>", "add <key> <delta>"),
        # The largest page that a server returns.
        ("keys <pattern>", "scan 0 match <pattern> count 4096"),
        ("psetex <key> <millis> <value>", "set <key> <value> px <millis>"),
        ("setex <key> <seconds> <value>", "set <key> <value> ex <seconds>"),
        ("unlink <key> [key ...]", "del <key> [key ...]"),
    )
}


def translated(tokens: Sequence[str]) -> Sequence[str]:
    """Return the tokens that a command of Redis stands for; others are returned as they are.

    Raise CommandError CMD-003 or CMD-004.
    """
    form = REDIS_FORMS.get(fold(tokens[0])) if tokens else None
    if form is None:
        return tokens
    usage, _, repeated = form.usage.partition(" [")
    names = usage.split()
    if len(tokens) < len(names) or (len(tokens) > len(names) and not repeated):
        raise wrong_arity(form.usage)
    operands = dict(zip(names, tokens, strict=False))
    if "<delta>" in operands:
        operands["-<delta>"] = str(-parse_signed("delta", operands["<delta>"]))
    for name in ("seconds", "millis"):
        # SET would delete the key with a lifetime of 0. Redis refuses it.
        if (text := operands.get(f"<{name}>")) is not None and parse_number(name, text) == 0:
            raise CommandError.of(ErrorCode.INVALID_INTEGER_ARGUMENT, field=name, value=text)
    words = form.meaning.partition(" [")[0].split()
    return [*(operands.get(word, word) for word in words), *tokens[len(names) :]]
