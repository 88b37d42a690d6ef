"""The pattern language of SCAN, matched in bounded time.

`*` is any run of characters, `?` exactly one code point, all else stands for itself. A pattern is
cut at its stars; the first segment is anchored at the start, the last at the end, and each segment
in between is matched at its leftmost offset, which is always right. So there is no backtracking,
and no pattern takes more than linear time: a segment without `?` is found by the substring search
of CPython, and a segment with `?` by shift-and, one step per character of the key.
"""

from __future__ import annotations


class _Segment:
    """A part of a pattern without stars."""

    __slots__ = ("_accept", "_masks", "_wild", "text")

    def __init__(self, text: str) -> None:
        self.text = text
        self._accept = (1 << len(text)) >> 1
        self._wild = 0
        self._masks: dict[str, int] = {}
        for offset, character in enumerate(text):
            if character == "?":
                self._wild |= 1 << offset
        if self._wild:
            for offset, character in enumerate(text):
                mask = self._masks.get(character, self._wild)
                self._masks[character] = mask | 1 << offset

    @property
    def is_wild(self) -> bool:
        return self._wild != 0

    def fits(self, key: str, start: int) -> bool:
        """Return whether the segment matches at `start`; the key must be long enough."""
        text = self.text
        if not self._wild:
            return key.startswith(text, start)
        there = key[start : start + len(text)]
        return all(mine in ("?", other) for mine, other in zip(text, there, strict=True))

    def find(self, key: str, start: int, end: int) -> int:
        """Return the leftmost offset in `key[start:end]` where the segment matches, or -1."""
        if not self._wild:
            return key.find(self.text, start, end)
        state = 0
        masks, wild, accept = self._masks, self._wild, self._accept
        for offset in range(start, end):
            # Bit n is set while the last n + 1 characters fit the first n + 1 of the segment.
            state = (state << 1 | 1) & masks.get(key[offset], wild)
            if state & accept:
                return offset + 1 - len(self.text)
        return -1


class Glob:
    """One pattern, ready to be matched against many keys."""

    def __init__(self, pattern: bytes) -> None:
        texts = pattern.decode(errors="surrogateescape").split("*")
        # Every key that matches begins with `prefix`, and contains `_literal`.
        self.prefix, *literals = pattern.replace(b"?", b"*").split(b"*")
        self._literal = max(literals, key=len, default=b"")
        # Whether the prefix alone decides. It does not if it ends with half a character.
        self.is_prefix = pattern == texts[0].encode(errors="replace") + b"*" == self.prefix + b"*"
        self._has_star = len(texts) > 1
        self._head = _Segment(texts[0])
        self._tail = _Segment(texts[-1])
        self._middle = [_Segment(text) for text in texts[1:-1] if text]
        # A key of n bytes costs about n >> cost_shift key visits.
        is_wild = any(segment.is_wild for segment in self._middle)
        self.cost_shift = 3 if is_wild else 32 if self.is_prefix else 8

    def candidates(self, keys: list[bytes]) -> tuple[list[bytes], int]:
        """Return the keys that may match, and the bytes searched. Much faster than `matches`."""
        if prefix := self.prefix:
            keys = [key for key in keys if key.startswith(prefix)]
        if not (literal := self._literal):
            return keys, 0
        return [key for key in keys if key.find(literal) >= 0], sum(map(len, keys))

    def matches(self, key: bytes) -> bool:
        """Return whether the whole key fits the pattern."""
        if self.is_prefix:
            return key.startswith(self.prefix)
        text = key.decode(errors="surrogateescape")
        head, tail = self._head, self._tail
        if not self._has_star:
            return len(text) == len(head.text) and head.fits(text, 0)
        start = len(head.text)
        end = len(text) - len(tail.text)
        if start > end or not head.fits(text, 0) or not tail.fits(text, end):
            return False
        for segment in self._middle:
            offset = segment.find(text, start, end)
            if offset < 0:
                return False
            start = offset + len(segment.text)
        return True
