"""The commands with options in any order: SET, GETEX, ADD, READ, SCAN and SHOW AUDIT."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from vaylix_protocol._constants import U16_MAX, U64_MAX, SetCondition, TimeUnit
from vaylix_protocol._primitives import encode_text
from vaylix_protocol.commands import Add, Expiration, GetEx, Read, ReadPrefix, Scan, Set, ShowAudit
from vaylix_protocol.grammar._errors import (
    Conflict,
    bad_option,
    conflict,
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
        self.command = command
        self._tokens = tokens
        self._position = 0

    def __bool__(self) -> bool:
        return self._position < len(self._tokens)

    def pop(self) -> str:
        """Consume the next token as it was typed; CMD-003 if there is none."""
        if not self:
            raise wrong_arity(USAGE[self.command])
        token = self._tokens[self._position]
        self._position += 1
        return token

    def peek_keyword(self) -> str | None:
        """Return the next token folded, without consuming it."""
        return fold(self._tokens[self._position]) if self else None

    def pop_expiration(self, keyword: str) -> Expiration:
        """Consume the amount that belongs to EX or PX."""
        unit, field = _UNITS[keyword]
        return Expiration(unit, parse_number(field, self.pop()))

    def conflict(self, why: Conflict) -> Exception:
        """CMD-006 for this command."""
        return conflict(self.command, why)


def parse_set(tokens: Tokens) -> Set:
    """Parse SET with its options."""
    if len(tokens) < 3:
        raise wrong_arity(USAGE["set"])
    options = _SetOptions(_Options("set", tokens[3:]))
    options.parse()
    return Set(
        encode_text(tokens[1]),
        encode_text(tokens[2]),
        options.condition,
        options.expiration,
        options.keep_ttl,
        options.return_previous,
        options.if_version,
    )


class _SetOptions:
    """The options of a SET that were read so far. Each method below checks one of them."""

    def __init__(self, options: _Options) -> None:
        self._options = options
        self.condition = SetCondition.NONE
        self.expiration: Expiration | None = None
        self.keep_ttl = False
        self.return_previous = False
        self.if_version: int | None = None

    def parse(self) -> None:
        """Parse all options."""
        options = self._options
        while options:
            typed = options.pop()
            keyword = fold(typed)
            if keyword in _CONDITIONS:
                self._set_condition(_CONDITIONS[keyword])
            elif keyword == "if":
                self._set_version(typed)
            elif keyword in _UNITS:
                self._set_expiration(keyword)
            elif keyword == "keepttl":
                self._set_keep_ttl()
            elif keyword == "get":
                self._set_return_previous()
            else:
                raise bad_option("set", keyword)

    def _set_condition(self, condition: SetCondition) -> None:
        if self.condition is not SetCondition.NONE:
            raise self._options.conflict(Conflict.ONE_CONDITION)
        if self.if_version is not None:
            raise self._options.conflict(Conflict.CONDITION_WITH_VERSION)
        self.condition = condition

    def _set_version(self, typed: str) -> None:
        options = self._options
        if options.peek_keyword() != "version":
            raise bad_option("set", typed)
        options.pop()
        if self.condition is not SetCondition.NONE:
            raise options.conflict(Conflict.VERSION_WITH_CONDITION)
        version = parse_number("version", options.pop())
        if self.if_version is not None:
            raise options.conflict(Conflict.ONE_VERSION)
        self.if_version = version

    def _set_expiration(self, keyword: str) -> None:
        expiration = self._options.pop_expiration(keyword)
        if self.keep_ttl:
            raise self._options.conflict(Conflict.EXPIRATION_WITH_KEEPTTL)
        if self.expiration is not None:
            raise self._options.conflict(Conflict.ONE_EXPIRATION)
        self.expiration = expiration

    def _set_keep_ttl(self) -> None:
        if self.keep_ttl:
            raise self._options.conflict(Conflict.ONE_KEEPTTL)
        if self.expiration is not None:
            raise self._options.conflict(Conflict.KEEPTTL_WITH_EXPIRATION)
        self.keep_ttl = True

    def _set_return_previous(self) -> None:
        if self.return_previous:
            raise self._options.conflict(Conflict.ONE_GET)
        self.return_previous = True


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
            if persist:
                raise options.conflict(Conflict.ONE_PERSIST)
            persist = True
        elif keyword in _UNITS:
            if persist:
                raise options.conflict(Conflict.PERSIST_WITH_EXPIRATION)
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
            if pattern is not None:
                raise options.conflict(Conflict.ONE_MATCH)
            pattern = options.pop()
        elif keyword == "count":
            if count is not None:
                raise options.conflict(Conflict.ONE_COUNT)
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
