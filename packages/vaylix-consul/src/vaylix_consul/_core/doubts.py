"""Finds clients that are woken needlessly again and again.

A client that accepts only a higher index keeps one from another cluster. Such a client would send
requests as fast as they are answered.
"""

from __future__ import annotations

from typing import Final

NAMES_MAX: Final = 4096
_REPEAT_SECONDS: Final = 1.0


class Doubts:
    """The keys and prefixes whose queries were last answered without a known change."""

    def __init__(self) -> None:
        # By the hash of the name, oldest first.
        self._times: dict[int, float] = {}

    def repeats(self, name: bytes, now: float) -> bool:
        """Note such an answer; return whether the name has just had another one."""
        last = self._times.pop(hash(name), None)
        if len(self._times) == NAMES_MAX:
            del self._times[next(iter(self._times))]
        self._times[hash(name)] = now
        return last is not None and now - last < _REPEAT_SECONDS
