"""Redis's patterns: `*`, `?`, `[ab]`, `[^a]`, `[a-c]`, and a backslash that escapes."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

_STAR, _ANY, _OPEN, _CLOSE, _ESCAPE, _NOT, _RANGE = b"*?[]\\^-"
_ALL_BYTES: Final = frozenset(range(256))


class Pattern:
    """A pattern on bytes. A match takes at most as many steps as key length times its length."""

    def __init__(self, text: bytes) -> None:
        segments, widened = [b""], bytearray()
        for allowed in _positions(text):
            if allowed is None:
                segments.append(b"")
            else:
                segments[-1] += _expression(allowed)
            if allowed is not None and len(allowed) == 1 and allowed.isdisjoint(b"*?"):
                widened += bytes(allowed)
            elif not widened.endswith(b"*"):
                widened += b"*"
        # The first place of a segment is as good as any, so nothing is tried again.
        first, *others = segments
        middle = [b"(?>.*?%b)" % segment for segment in others[:-1] if segment]
        last = b".*" + others[-1] if others else b""
        self._expression = re.compile(b"".join([first, *middle, last]), re.DOTALL)
        # A pattern for Vaylix's SCAN that matches at least the same keys.
        self.widened = re.sub(r"\**[\udc80-\udcff][\udc80-\udcff*]*", "*", _text(widened))
        # Whether it matches no others.
        self.is_exact = b"?" not in text and b"\\" not in text and self.widened.encode() == text
        self.size = len(text)

    def matches(self, key: bytes) -> bool:
        """Return whether the whole key matches."""
        return self._expression.fullmatch(key) is not None


def _text(data: bytearray) -> str:
    return data.decode(errors="surrogateescape")


def _positions(text: bytes) -> Iterator[frozenset[int] | None]:
    """Yield the bytes that each position allows, and None for a star."""
    at = 0
    while at < len(text):
        byte, at = text[at], at + 1
        if byte == _STAR:
            yield None
        elif byte == _ANY:
            yield _ALL_BYTES
        elif byte == _OPEN:
            allowed, at = _class(text, at)
            yield allowed
        elif byte == _ESCAPE and at < len(text):
            yield frozenset((text[at],))
            at += 1
        else:
            yield frozenset((byte,))


def _class(text: bytes, at: int) -> tuple[frozenset[int], int]:
    """Return the bytes of the class that begins at `at`, and its end; `]` may be missing."""
    is_negated = at < len(text) and text[at] == _NOT
    at += is_negated
    listed: set[int] = set()
    while at < len(text) and text[at] != _CLOSE:
        if text[at] == _ESCAPE and at + 1 < len(text):
            listed.add(text[at + 1])
            at += 2
        elif at + 2 < len(text) and text[at + 1] == _RANGE:
            low, high = sorted((text[at], text[at + 2]))
            listed.update(range(low, high + 1))
            at += 3
        else:
            listed.add(text[at])
            at += 1
    return (_ALL_BYTES - listed if is_negated else frozenset(listed)), at + 1


def _expression(allowed: frozenset[int]) -> bytes:
    if len(allowed) == len(_ALL_BYTES):
        return b"."
    if not allowed:
        return b"(?!)"
    lows = sorted(byte for byte in allowed if byte - 1 not in allowed)
    highs = sorted(byte for byte in allowed if byte + 1 not in allowed)
    if len(allowed) == 1:
        return b"\\x%02x" % lows[0]
    return b"[%b]" % b"".join(b"\\x%02x-\\x%02x" % pair for pair in zip(lows, highs, strict=True))
