"""Lines as people type them: more forms than the strict language, and no guess at their meaning.

A line that is valid by the strict rules never gets another meaning. If its author has probably
meant something else, it is refused. No refusal quotes the line, which may hold a password.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol import commands as c
from vaylix_protocol._replies import ErrorReply
from vaylix_protocol.errors import CommandError, ErrorCode
from vaylix_protocol.grammar._lexer import fold, has_unknown_escape, scan_tokens, tokenize
from vaylix_protocol.grammar._parser import check_encoding, parse_tokens
from vaylix_protocol.grammar._redis_forms import translated
from vaylix_protocol.grammar._table import IF_NOT_EXISTS

if TYPE_CHECKING:
    from vaylix_protocol._replies import Reply
    from vaylix_protocol.grammar._parser import ParsedCommand, Tokens


_COMMENT: Final = (
    "# and the words after it would be operands, not a comment; "
    "put a comment on its own line, or the operand in double quotes"
)
_BACKSLASH: Final = (
    r"a backslash would be dropped: in double quotes, only \", \\, \n, \t and control "
    r"characters such as \u001b are escapes; write \\ to keep it"
)
_SINGLE_QUOTES: Final = "the single quotes would be a part of the operand; use double quotes"
_JSON: Final = (
    r"the JSON would be split into operands; put it in double quotes, with \" for each quote"
)
# Each candidate for a comment costs a pass over the line.
_CANDIDATES_MAX: Final = 16
# A reason is free text, such as: upgrade to 'v2', ticket #42
_WITH_REASON: Final = (c.MaintenanceOn, c.MaintenanceOnFor, c.ClusterMaintenanceOn)


class IfNotExists(msgspec.Struct, frozen=True):
    """`create user` or `create role`, followed by `if not exists`.

    The server gets the plain `command`. The client accepts the refusal that the name is taken.
    """

    command: c.CreateUser | c.CreateRole

    def remark(self, reply: Reply) -> str:
        """Return what to tell the user if `reply` is that refusal; otherwise an empty text."""
        codes = (ErrorCode.USER_EXISTS.code, ErrorCode.ROLE_EXISTS.code)
        if not (isinstance(reply, ErrorReply) and reply.code in codes):
            return ""
        if isinstance(self.command, c.CreateRole):
            return f"the role {self.command.role} exists already, and is unchanged"
        return f"the user {self.command.username} exists already, and keeps its login and roles"


def parse_typed_line(line: str) -> ParsedCommand | IfNotExists:
    """Parse a line as `parse_command` does, but accept further forms, and refuse likely mistakes.

    If `parse_command` refuses the line, it is parsed again leniently: a JSON object or array needs
    no quotes, and a token may stand in single quotes. Some Redis commands, such as SETEX, are
    translated into Vaylix commands. KEYS becomes the first page of a SCAN.

    Raise CommandError as `parse_command` does. Raise CMD-009 if a trailing `# comment` would become
    operands, a backslash would be dropped, single quotes would be kept, or JSON would be split.
    """
    check_encoding(line)
    try:
        command, is_lenient = _parse(tokenize(line)), False
    except CommandError as refusal:
        try:
            command, is_lenient = _parse(tokenize(line, is_lenient=True)), True
        except CommandError:
            raise refusal from None
    if not isinstance(command, _WITH_REASON):
        _check_quotes(line, is_lenient=is_lenient)
        _check_comment(line, is_lenient=is_lenient)
    _check_escapes(line, is_lenient=is_lenient)
    return command


def typed_tokens(line: str) -> list[str]:
    """Split the line of a command that a client runs itself, by the lenient rules.

    Raise CommandError: CMD-008 for an unclosed quote, and CMD-009 if a backslash would be dropped.
    """
    _check_escapes(line, is_lenient=True)
    return tokenize(line, is_lenient=True)


def _parse(tokens: Tokens) -> ParsedCommand | IfNotExists:
    count = len(IF_NOT_EXISTS)
    if tokens and fold(tokens[0]) == "create" and (*map(fold, tokens[-count:]),) == IF_NOT_EXISTS:
        command = parse_tokens(tokens[:-count])
        assert isinstance(command, c.CreateUser | c.CreateRole)
        return IfNotExists(command)
    return parse_tokens(translated(tokens))


def _check_quotes(line: str, *, is_lenient: bool) -> None:
    if not ("'" in line or "{" in line or "[" in line):
        return
    for token, source in scan_tokens(line, is_lenient=True):
        is_quoted = len(source) > 1 and source[0] == source[-1] == "'"
        if is_quoted and (token == source or not is_lenient):
            raise _ambiguous(_SINGLE_QUOTES)
        if source[0] in "{[" and not is_lenient and tokenize(source) != [source]:
            raise _ambiguous(_JSON)


def _check_comment(line: str, *, is_lenient: bool) -> None:
    """Refuse a word with a leading `#` that reads as a comment, unlike that of `set color #fff`."""
    if "#" not in line:
        return
    tokens, sources = zip(*scan_tokens(line, is_lenient=is_lenient), strict=True)
    hashes = [index for index, source in enumerate(sources) if source[0] == "#"]
    if "#" in sources[:-1] or any(_is_command(tokens[:at]) for at in hashes[:_CANDIDATES_MAX]):
        raise _ambiguous(_COMMENT)


def _check_escapes(line: str, *, is_lenient: bool) -> None:
    if has_unknown_escape(line) and any(
        source[0] == '"' and has_unknown_escape(source)
        for _, source in scan_tokens(line, is_lenient=is_lenient)
    ):
        raise _ambiguous(_BACKSLASH)


def _is_command(tokens: Tokens) -> bool:
    try:
        _parse(tokens)
    except CommandError:
        return False
    return True


def _ambiguous(detail: str) -> CommandError:
    return CommandError.of(ErrorCode.AMBIGUOUS_LINE, detail=detail)
