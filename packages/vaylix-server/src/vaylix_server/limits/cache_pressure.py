"""Decides how far the caches shrink near the memory limit, to leave memory for other keys.

The *load* is the share of its allowed memory that the process uses; see `MemoryLimit`.

1. From a threshold of the load, the caches shrink in eight steps. Below it, they may grow again.
2. Freed memory shows only after a trim, so a step waits for one. It does not wait while the load
   rises, or writes are refused.
3. If the last step leaves the load above the threshold, the caches do not hold that memory. The
   threshold then moves just above the load, so that they can use the blocks that they have freed.
4. The threshold stays below the limit, where a growing cache would stop the other writes.
5. Caches that are a tiny part of the limit free little, so they have the highest threshold.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_STEP_COUNT: Final = 8
# Time for the leader to hear of a step and to evict. Not Final: tests change it.
STEP_SECONDS = 2.0
_MARGIN: Final = 0.02
_TINY_WEIGHT: Final = 0.01


class CachePressure:
    """`share` is the part of its size that each cache may use, as far as this node is concerned."""

    def __init__(self, threshold: float, recovered: float, warn: Callable[[str], None]) -> None:
        self.share = 1.0
        self._threshold = self._first_threshold = threshold
        self._recovered = recovered
        self._warn = warn
        self._has_warned = False
        self._step_count = 0
        # Of the fullest cache, before the first step.
        self._first_fill = 1.0
        # A step is due at this load, or with the first trim after this time.
        self._next_load = self._next_trim_at = 0.0

    def observe(
        self, load: float, fill: float, weight: float, now: float, trimmed_at: float
    ) -> None:
        """Follow `load`; times are in seconds.

        `fill` is the used part of the fullest cache, and `weight` all caches' part of the limit.
        """
        if load < self._recovered:
            self._threshold, self._has_warned = self._first_threshold, False
        is_trimmed = trimmed_at > self._next_trim_at
        if is_trimmed and self._step_count == _STEP_COUNT:
            self._threshold = min(max(self._threshold, load + _MARGIN), 1 - _MARGIN)
        is_tiny = weight < _TINY_WEIGHT and not self._step_count
        threshold = 1 - _MARGIN if is_tiny else self._threshold
        if load < threshold:
            self.share, self._step_count = 1.0, 0
            self._next_load, self._next_trim_at = threshold + _MARGIN, now
        elif self._step_count < _STEP_COUNT and (is_trimmed or load >= min(1, self._next_load)):
            self._step(fill)
            self._next_load, self._next_trim_at = load + _MARGIN, now + STEP_SECONDS

    def _step(self, fill: float) -> None:
        if not self._step_count:
            self._first_fill = min(1, fill)
        self._step_count += 1
        self.share = self._first_fill * (1 - self._step_count / _STEP_COUNT)
        if not self._has_warned:
            self._has_warned = True
            self._warn(
                "the caches shrink below their sizes, since this node is near its memory limit; "
                "raise --max-memory-bytes, or lower --memory-quotas"
            )
