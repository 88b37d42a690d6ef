"""The text of HELP, for all commands and for one of them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from vaylix_protocol.grammar._lexer import fold
from vaylix_protocol.grammar._redis_forms import REDIS_FORMS
from vaylix_protocol.grammar._table import COMMANDS, SYNTAX
from vaylix_protocol.grammar._text import format_table

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_protocol.grammar._table import CommandSpec


_OPTION: Final = re.compile(r" \[[^\]]*\]")
_OPERAND: Final = re.compile(r"<([^>]*)>")
# What an example has for an operand; any other is 1.
_SAMPLES: Final[Mapping[str, str]] = {
    "key": "greeting",
    "value": "hello",
    "source": "greeting",
    "destination": "welcome",
    "username": "ada",
    "password": "Meadow-House-42",
    "role": "reader",
    "permission": "read",
    "path": "nightly.json",
    "logical-dump-json": (
        '{"version":2,"created_at_ms":0,"source_engine_version":3,"source_sequence":0,"entries":[]}'
    ),
    "node-id": "node-4",
    "host:port": "10.0.0.4:9174",
    "seconds": "60",
}


def help_text(topic: str = "") -> str:
    """Return the text of HELP, without a newline at the end.

    With a topic, explain the commands whose names begin with its words. The text is empty when
    there are none. The topic `redis` lists the Redis commands that the shell translates into Vaylix
    commands.
    """
    if not topic:
        table = format_table(("command", "usage"), [(spec.name, spec.usage) for spec in COMMANDS])
        return f"Vaylix command help\n\n{table}"
    words = fold(topic).split()
    if words == ["redis"]:
        return format_table(("command of Redis", "stands for"), list(REDIS_FORMS.values()))
    if form := REDIS_FORMS.get(" ".join(words)):
        return f"{form.usage}\n  A command of Redis. It stands for: {form.meaning}"
    found = [spec for spec in COMMANDS if list(spec.keywords[: len(words)]) == words]
    return "\n\n".join(_explained(spec) for spec in found)


def _explained(spec: CommandSpec) -> str:
    syntax = SYNTAX[spec.alias_of or spec.name]
    width = max((len(option) for option, _ in syntax.options), default=0)
    example = spec.name + (syntax.example or _example(syntax.usage)).removeprefix(syntax.name)
    lines = [f"  {text}." for text in (spec.summary, syntax.remark) if text]
    lines += [f"    {option:{width}}  {meaning}" for option, meaning in syntax.options]
    if example != spec.usage:
        lines.append(f"  Example: {example}")
    return "\n".join([spec.usage, *lines])


def _example(usage: str) -> str:
    """Write a line for a usage, without what may be left out."""
    return _OPERAND.sub(lambda operand: _SAMPLES.get(operand[1], "1"), _OPTION.sub("", usage))
