"""The commands with options in any order: SET, GETEX, ADD, READ, SCAN and SHOW AUDIT."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from msgspec.structs import replace

from vaylix_protocol._constants import U16_MAX, U64_MAX, SetCondition, TimeUnit
from vaylix_protocol._primitives import encode_text
from vaylix_protocol.commands import Add, Expiration, GetEx, Read, ReadPrefix, Scan, Set, ShowAudit
from vaylix_protocol.errors import CommandError, ErrorCode
from vaylix_protocol.grammar._errors import (
    Conflict,
    bad_option,
    parse_number,
    parse_signed,
    wrong_arity,
)
from vaylix_protocol.grammar._lexer import fold
from vaylix_protocol.grammar._table import USAGE

Tokens: TypeAlias = Sequence[str]

# Unit, and the name of the number in error messages.
_UNITS: Final = {
    "ex": (TimeUnit.SECONDS, "seconds"),
    "px": (TimeUnit.MILLISECONDS, "milliseconds"),
}
_CONDITIONS: Final = {"nx": SetCondition.NX, "xx": SetCondition.XX}


class _Options:
    """Iterates over the options of one command from left to right."""

    def __init__(self, command: str, tokens: Tokens) -> None:
        self._command = command
        self._tokens = tokens
        self._position = 0

    def __bool__(self) -> bool:
        return self._position < len(self._tokens)

    def pop(self) -> str:
        """Consume the next token as it was typed; CMD-003 if there is none."""
        if not self:
            raise wrong_arity(USAGE[self._command])
        token = self._tokens[self._position]
        self._position += 1
        return token

    def pop_expiration(self, keyword: str) -> Expiration:
        """Consume the amount that belongs to EX or PX."""
        unit, field = _UNITS[keyword]
        return Expiration(unit, parse_number(field, self.pop()))

    def refuse(self, why: Conflict, *, when: bool) -> None:
        """Raise CMD-006 for this command if the condition holds."""
        if when:
            raise CommandError(ErrorCode.CONFLICTING_OPTIONS, why.message(self._command))


def parse_set(tokens: Tokens) -> Set:
    """Parse SET with its options."""
    if len(tokens) < 3:
        raise wrong_arity(USAGE["set"])
    command = Set(encode_text(tokens[1]), encode_text(tokens[2]))
    options = _Options("set", tokens[3:])
    while options:
        command = _with_set_option(command, options)
    return command


def _with_set_option(command: Set, options: _Options) -> Set:
    """Consume the next option of a SET, and return the command with it."""
    typed = options.pop()
    keyword = fold(typed)
    has_condition = command.condition is not SetCondition.NONE
    if keyword in _CONDITIONS:
        options.refuse(Conflict.ONE_CONDITION, when=has_condition)
        options.refuse(Conflict.CONDITION_WITH_VERSION, when=command.if_version is not None)
        return replace(command, condition=_CONDITIONS[keyword])
    if keyword == "if":
        if not options or fold(options.pop()) != "version":
            raise bad_option("set", typed)
        options.refuse(Conflict.VERSION_WITH_CONDITION, when=has_condition)
        version = parse_number("version", options.pop())
        options.refuse(Conflict.ONE_VERSION, when=command.if_version is not None)
        return replace(command, if_version=version)
    if keyword in _UNITS:
        expiration = options.pop_expiration(keyword)
        options.refuse(Conflict.EXPIRATION_WITH_KEEPTTL, when=command.keep_ttl)
        options.refuse(Conflict.ONE_EXPIRATION, when=command.expiration is not None)
        return replace(command, expiration=expiration)
    if keyword == "keepttl":
        options.refuse(Conflict.ONE_KEEPTTL, when=command.keep_ttl)
        options.refuse(Conflict.KEEPTTL_WITH_EXPIRATION, when=command.expiration is not None)
        return replace(command, keep_ttl=True)
    if keyword == "get":
        options.refuse(Conflict.ONE_GET, when=command.return_previous)
        return replace(command, return_previous=True)
    raise bad_option("set", keyword)


def parse_getex(tokens: Tokens) -> GetEx:
    """Parse GETEX: at most four tokens, so two expirations are an arity error."""
    if not 2 <= len(tokens) <= 4:
        raise wrong_arity(USAGE["getex"])
    options = _Options("getex", tokens[2:])
    expiration: Expiration | None = None
    persist = False
    while options:
        keyword = fold(options.pop())
        if keyword == "persist":
            options.refuse(Conflict.ONE_PERSIST, when=persist)
            persist = True
        elif keyword in _UNITS:
            options.refuse(Conflict.PERSIST_WITH_EXPIRATION, when=persist)
            expiration = options.pop_expiration(keyword)
        else:
            raise bad_option("getex", keyword)
    return GetEx(encode_text(tokens[1]), expiration, persist)


def parse_add(tokens: Tokens) -> Add:
    """Parse ADD with its expiration."""
    if len(tokens) not in (3, 5):
        raise wrong_arity(USAGE["add"])
    key, delta = encode_text(tokens[1]), parse_signed("delta", tokens[2])
    options = _Options("add", tokens[3:])
    if not options:
        return Add(key, delta)
    keyword = fold(options.pop())
    if keyword not in _UNITS:
        raise bad_option("add", keyword)
    expiration = options.pop_expiration(keyword)
    factor = 1000 if expiration.unit is TimeUnit.SECONDS else 1
    return Add(key, delta, min(expiration.amount * factor, U64_MAX))


def parse_read(tokens: Tokens) -> Read | ReadPrefix:
    """Parse READ. Followed by more words, `prefix` is the keyword and not a key."""
    if len(tokens) < 2:
        raise wrong_arity(f"{USAGE['read']} | {USAGE['read prefix']}")
    if len(tokens) == 2 or fold(tokens[1]) != "prefix":
        return Read(tuple(encode_text(token) for token in tokens[1:]))
    options = _Options("read prefix", tokens[3:])
    after: bytes | None = None
    count: int | None = None
    while options:
        keyword = fold(options.pop())
        if keyword == "after" and after is None:
            after = encode_text(options.pop())
        elif keyword == "count" and count is None:
            count = parse_number("count", options.pop(), U16_MAX)
        else:
            raise bad_option("read prefix", keyword)
    return ReadPrefix(encode_text(tokens[2]), after, count)


def parse_scan(tokens: Tokens) -> Scan:
    """Parse SCAN with its options."""
    if len(tokens) < 2:
        raise wrong_arity(USAGE["scan"])
    cursor = parse_number("cursor", tokens[1])
    options = _Options("scan", tokens[2:])
    pattern: str | None = None
    count: int | None = None
    while options:
        keyword = fold(options.pop())
        if keyword == "match":
            options.refuse(Conflict.ONE_MATCH, when=pattern is not None)
            pattern = options.pop()
        elif keyword == "count":
            options.refuse(Conflict.ONE_COUNT, when=count is not None)
            count = parse_number("count", options.pop(), U16_MAX)
        else:
            raise bad_option("scan", keyword)
    return Scan(cursor, pattern, count)


def parse_show_audit(tokens: Tokens) -> ShowAudit:
    """Parse SHOW AUDIT with its options."""
    options = _Options("show audit", tokens[2:])
    given: dict[str, int] = {}
    while options:
        keyword = fold(options.pop())
        if keyword not in ("after", "count") or keyword in given:
            raise bad_option("show audit", keyword)
        given[keyword] = parse_number(keyword, options.pop())
    return ShowAudit(given.get("after"), given.get("count"))
