"""Warnings for valid lines that probably do not mean what their author intended."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import commands as c
from vaylix_protocol.errors import CommandError
from vaylix_protocol.grammar._lexer import has_unknown_escape, scan_tokens, tokenize
from vaylix_protocol.grammar._parser import parse_tokens
from vaylix_protocol.grammar._redis_forms import translated

if TYPE_CHECKING:
    from vaylix_protocol.grammar._parser import ParsedCommand, Tokens


_COMMENT: Final = (
    "# and the words after it are operands, not a comment; "
    "put a comment on its own line, or the operand in double quotes"
)
_BACKSLASH: Final = (
    r"a backslash is dropped: in double quotes, only \", \\, \n and \t are escapes; "
    r"write \\ to keep it"
)
# Each candidate for a comment costs a pass over the line.
_CANDIDATES_MAX: Final = 16


def line_warnings(line: str) -> list[str]:
    """Return warnings about two likely mistakes in a typed line.

    One is a trailing `# comment`, which is parsed as operands. The other is a backslash in double
    quotes that begins no escape, and is dropped.

    The warnings quote no part of the line, which may hold a password. If the line does not parse as
    a command, it is split into tokens by the rules of `parse_typed_line`, which allow single quotes
    and unquoted JSON. Raise CommandError CMD-008 if a quoted string does not end even by those
    rules.
    """
    if "#" not in line and not has_unknown_escape(line):
        return []
    tokens: list[str] = []
    hashes: list[int] = []
    is_dropped = False
    for token, source in scan_tokens(line, is_lenient=not _is_strict(line)):
        if source[0] == "#":
            hashes.append(len(tokens))
        elif source[0] == '"' and has_unknown_escape(source):
            is_dropped = True
        tokens.append(token)
    warnings = [_BACKSLASH] if is_dropped else []
    if any(_is_comment(tokens, index) for index in hashes[:_CANDIDATES_MAX]):
        warnings.append(_COMMENT)
    return warnings


def _is_strict(line: str) -> bool:
    try:
        return _command(tokenize(line)) is not None
    except CommandError:
        return False


def _is_comment(tokens: Tokens, index: int) -> bool:
    """Whether a word with a leading `#` reads as a comment, unlike that of `set color #fff`."""
    before = _command(tokens[:index])
    if before is None:
        return tokens[index] == "#" and index < len(tokens) - 1
    # A reason is free text, such as "ticket #42".
    return not isinstance(before, c.MaintenanceOn | c.MaintenanceOnFor | c.ClusterMaintenanceOn)


def _command(tokens: Tokens) -> ParsedCommand | None:
    try:
        return parse_tokens(translated(tokens))
    except CommandError:
        return None
