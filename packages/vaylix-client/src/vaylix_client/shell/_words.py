"""The arguments of `vaylix-client`: where its flags end, and which words behind them are data.

A flag behind the command is never obeyed, since scripts pass text from users there. It is not taken
for a key either, since `del k --url OTHER` would then delete `k` on the wrong server.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Final

import click

from vaylix_protocol import CommandError
from vaylix_protocol.grammar import ROOT_WORDS, parse_typed_line
from vaylix_protocol.internal import EscapingCommand

if TYPE_CHECKING:
    from collections.abc import Sequence

    from click.shell_completion import CompletionItem


Words = tuple[str, ...]

DELETE_NAMES: Final = ("del", "delete", "unlink")
_ALL_DATA: Final = "vaylix_client.all_data"
_TYPED: Final = "vaylix_client.typed"
# An argument that begins like a comment or like JSON gets quotes, so that it is taken as it is.
_UNQUOTED_WORD: Final = re.compile(r"(?![#{\[])[^\s\"']+")
# Short flags may be joined, and -c to its command. A key such as `-cache` is no flag.
_SHORT_FLAGS: Final = re.compile(rf"-[qh]+\Z|-[qh]*c(?=\Z|(?i:{'|'.join(ROOT_WORDS)})(\s|\Z))")
# Where the commands have values and passwords, which may be any text.
_VALUES: Final = {
    **dict.fromkeys(("set", "setnx", "getset", "auth"), slice(2, 3)),
    **dict.fromkeys(("setex", "psetex"), slice(3, 4)),
    **dict.fromkeys(("create", "alter"), slice(4, 5)),
    "mset": slice(2, None, 2),
}


class _Key(str):
    """An operand of `del` behind `--`. It gets quotes, so that it is never taken for an option."""

    __slots__ = ()


class ClientCommand(EscapingCommand, click.Command):
    """A command whose flags end at the first other word."""

    allow_interspersed_args = False

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Keep a bare `--ssl` from taking the command as its value, and note a `--` before it."""
        options = [each for each in self.params if isinstance(each, click.Option)]
        with_value = {name for each in options if not each.is_flag for name in each.opts}
        args, at = list(args), 0
        while at < len(args) and args[at].startswith("-") and args[at] != "--":
            if args[at] == "--ssl" and args[at + 1 : at + 2] not in (["true"], ["false"]):
                args[at] = "--ssl=true"
            at += 2 if args[at] in with_value else 1
        ctx.meta[_ALL_DATA] = args[at : at + 1] == ["--"]
        start = at + ctx.meta[_ALL_DATA]
        ctx.meta[_TYPED] = tuple(args[:start]), tuple(args[start:])
        if not ctx.resilient_parsing:
            refuse_missing_values(options, args[:at])
        return super().parse_args(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Offer flags only before the command."""
        return [] if ctx.params.get("words") else super().shell_complete(ctx, incomplete)


def typed_words() -> tuple[Words, Words]:
    """Return the arguments of the running `vaylix-client`: its flags, and the command."""
    flags, words = click.get_current_context().meta[_TYPED]
    return flags, words


def checked_words(words: Words, *, has_value: bool) -> Words:
    """Return the words of a command without the `--` that marks the rest as data.

    `has_value` is false if the value comes from a file. Raise `click.UsageError` for a flag.
    """
    if click.get_current_context().meta[_ALL_DATA]:
        return _with_keys(words, 1)
    is_command = has_value and _is_command(words)
    values = range(len(words))[_VALUES.get(words[0].lower(), slice(0))] if is_command else ()
    end = words.index("--") if "--" in words else len(words)
    without = words[:end] + words[end + 1 :]
    if is_command and end < len(words) and (end in values or not _is_command(without)):
        # It is an operand, as in `set k -- nx` and `get --`.
        end, without = len(words), words
    for position, word in enumerate(words[:end]):
        if position not in values:
            refuse_flag(word, "; if it is data, write -- before it")
    return _with_keys(without, end)


def _with_keys(words: Words, start: int) -> Words:
    is_delete = words[0].lower() in DELETE_NAMES
    return (*words[:start], *map(_Key, words[start:])) if is_delete else words


def refuse_flag(word: str, remedy: str = "") -> None:
    """Raise `click.UsageError` if the word is a flag of the running command, in any spelling."""
    ctx = click.get_current_context(silent=True)
    names = [] if ctx is None else [n for each in ctx.command.get_params(ctx) for n in each.opts]
    short = _SHORT_FLAGS.match(word)
    # The value of the flag is not shown, since it may be a password.
    name = short[0] if short else word.partition("=")[0]
    if name in ("--help", "-h"):
        raise click.UsageError(f"for {name} on a command, run: vaylix-client help COMMAND{remedy}")
    if short or (name.startswith("--") and name in names):
        place = f"vaylix-client {name} ... COMMAND"
        raise click.UsageError(f"{name} goes before the command: {place}{remedy}")


def refuse_missing_values(parameters: Sequence[click.Parameter], words: Sequence[str]) -> None:
    """Raise `click.UsageError` if an option would take the next one as its value.

    An unset variable of a script leaves such words, as in `del --prefix $UNSET --yes`.
    """
    ctx = click.get_current_context(silent=True)
    known = [*parameters, *([] if ctx is None else ctx.command.params)]
    names = {name for each in known for name in each.opts if name.startswith("--")}
    options = [each for each in parameters if isinstance(each, click.Option)]
    with_value = {name for each in options if not each.is_flag for name in each.opts}
    for word, value in pairwise(words):
        if word in with_value and (name := value.partition("=")[0]) in names:
            raise click.UsageError(f"{word} needs a value, but {name} follows it")


def quoted(words: Words) -> str:
    """Return a line whose tokens are exactly these words."""
    return " ".join(
        word
        if _UNQUOTED_WORD.fullmatch(word) and not isinstance(word, _Key)
        else '"' + word.replace("\\", "\\\\").replace('"', '\\"') + '"'
        for word in words
    )


def _is_command(words: Words) -> bool:
    try:
        parse_typed_line(quoted(words))
    except CommandError:
        return False
    return True
