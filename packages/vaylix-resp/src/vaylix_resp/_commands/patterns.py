"""Redis's patterns: `*`, `?`, `[ab]`, `[^a]`, `[a-c]`, and a backslash that escapes."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from vaylix_protocol.redis_keys import PREFIXES, escaped, stored_key
from vaylix_resp._wire.values import Error

if TYPE_CHECKING:
    from collections.abc import Iterator

# A pattern of this size compiles in a few milliseconds.
_PATTERN_BYTES_MAX: Final = 4096
_STAR, _ANY, _OPEN, _CLOSE, _ESCAPE, _NOT, _RANGE = b"*?[]\\^-"
_CONTINUATION_BYTES: Final = bytes(range(0x80, 0xC0))
_UNFINISHED_CHARACTER: Final = re.compile(
    rb"([\xc0-\xdf]|[\xe0-\xef][\x80-\xbf]?|[\xf0-\xf7][\x80-\xbf]{0,2})\Z"
)


class Pattern:
    """A pattern on bytes. A match takes at most as many steps as key length times its length."""

    def __init__(self, text: bytes) -> None:
        segments = [b""]
        # The bytes between wildcards. Vaylix's patterns cannot name a `*` or a `?`.
        self._literals = literals = [b""]
        for position in _positions(text):
            if position is None:
                segments.append(b"")
            else:
                segments[-1] += b"\\x%02x" % position if isinstance(position, int) else position
            if isinstance(position, int) and position not in (_STAR, _ANY):
                literals[-1] += bytes((position,))
            else:
                literals.append(b"")
        # The first place of a segment is as good as any, so nothing is tried again.
        first, *others = segments
        middle = [b"(?>.*?%b)" % segment for segment in others[:-1] if segment]
        last = b".*" + others[-1] if others else b""
        # True for a key that matches as a whole. As no method, it costs a page no call in Python.
        self.matches = re.compile(b"".join([first, *middle, last]), re.DOTALL).fullmatch
        self.size = len(text)

    def widened(self, database: int, *, reads_all: bool = True) -> str:
        """Return a pattern for Vaylix's SCAN that matches at least the stored keys of all matches.

        It keeps as much of a literal prefix as it can, since a grant may have to cover it.
        Without `reads_all` it also keeps a leading `@`: a grant on that covers no escaped one.
        """
        first, *others = self._literals
        if not others:
            return stored_key(database, first).decode()
        # Whether a byte beside a wildcard is escaped can depend on the bytes that it matches.
        first = _UNFINISHED_CHARACTER.sub(b"", first)
        middle = [_UNFINISHED_CHARACTER.sub(b"", literal) for literal in others[:-1]]
        parts = [escaped(part.lstrip(_CONTINUATION_BYTES)) for part in (*middle, others[-1])]
        # So can the `@` in database 0.
        if (
            reads_all
            and not database
            and any(first != each and each.startswith(first) for each in PREFIXES)
        ):
            first = b""
        return re.sub(rb"\*+", b"*", b"*".join([stored_key(database, first), *parts])).decode()


def checked_pattern(text: bytes) -> Pattern:
    """Return a client's pattern; raises `Error` if it is too long."""
    if len(text) > _PATTERN_BYTES_MAX:
        raise Error(f"ERR a pattern may have {_PATTERN_BYTES_MAX} bytes at most")
    return Pattern(text)


def _positions(text: bytes) -> Iterator[int | bytes | None]:
    """Yield for each position its one byte or a regular expression, and None for a star."""
    at = 0
    while at < len(text):
        byte, at = text[at], at + 1
        if byte == _STAR:
            yield None
        elif byte == _ANY:
            yield b"."
        elif byte == _OPEN:
            position, at = _class(text, at)
            yield position
        elif byte == _ESCAPE and at < len(text):
            yield text[at]
            at += 1
        else:
            yield byte


def _class(text: bytes, at: int) -> tuple[int | bytes, int]:
    """Return the position of the class that begins at `at`, and its end; `]` may be missing."""
    is_negated = at < len(text) and text[at] == _NOT
    at += is_negated
    ranges: set[tuple[int, int]] = set()
    while at < len(text) and text[at] != _CLOSE:
        if text[at] == _ESCAPE and at + 1 < len(text):
            ends, at = text[at + 1 : at + 2], at + 2
        elif at + 2 < len(text) and text[at + 1] == _RANGE:
            ends, at = text[at : at + 3 : 2], at + 3
        else:
            ends, at = text[at : at + 1], at + 1
        ranges.add((min(ends), max(ends)))
    if not ranges:
        return (b"." if is_negated else b"(?!)"), at + 1
    (low, high), *others = ranges
    if low == high and not others and not is_negated:
        return low, at + 1
    listed = b"".join([b"\\x%02x-\\x%02x" % each for each in ranges])
    return b"[%b%b]" % (b"^" * is_negated, listed), at + 1
