"""Finds the watched prefixes that keys have."""

from __future__ import annotations

from collections import Counter
from operator import itemgetter
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


T = TypeVar("T")

# Heads of removed prefixes that are kept, beyond one for each prefix.
_OUTDATED_MAX: Final = 64


class PrefixMap(Generic[T]):
    """A value for each prefix. Keys that have none of the prefixes cost no Python code."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, T] = {}
        self._lengths: Counter[int] = Counter()
        # The first bytes of each prefix, and of some removed ones: as many as the shortest has.
        # None until the next batch needs them, so that `add` costs no pass over all prefixes.
        self._heads: set[bytes] | None = None
        self._head_bytes = 0
        self._head_of: Callable[[bytes], bytes] = bytes
        self._removed_count = 0

    def add(self, name: bytes, value: T) -> None:
        """Add a prefix that is not there."""
        self.by_name[name] = value
        self._lengths[len(name)] += 1
        if len(self.by_name) == 1 or len(name) < self._head_bytes:
            self._heads = None
        elif self._heads is not None:
            self._heads.add(self._head_of(name))

    def remove(self, name: bytes) -> None:
        """Remove a prefix that is there."""
        length = len(name)
        del self.by_name[name]
        self._lengths[length] -= 1
        if not self._lengths[length]:
            del self._lengths[length]
        self._removed_count += 1
        if self._removed_count > len(self.by_name) + _OUTDATED_MAX:
            self._heads = None

    def matches(self, keys: list[bytes]) -> Iterator[tuple[bytes, T]]:
        """Yield each of the keys with the value of each prefix that it has."""
        heads = self._collect_heads() if self._heads is None else self._heads
        head_of = self._head_of
        if heads.isdisjoint(map(head_of, keys)):
            return
        for key in set(keys):
            if head_of(key) in heads:
                for length in self._lengths:
                    if length <= len(key) and (value := self.by_name.get(key[:length])):
                        yield key, value

    def _collect_heads(self) -> set[bytes]:
        self._head_bytes = min(self._lengths, default=0)
        self._head_of = itemgetter(slice(self._head_bytes))
        self._heads = set(map(self._head_of, self.by_name))
        self._removed_count = 0
        return self._heads
