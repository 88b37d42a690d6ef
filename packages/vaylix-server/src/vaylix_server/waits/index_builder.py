"""Builds the ordered index of the keys when a prefix first needs it, a millisecond at a time."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_storage import INDEX_BYTES_PER_KEY

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import ErrorReply
    from vaylix_server.limits.memory import MemoryLimit
    from vaylix_storage import Keyspace

__all__ = ["IndexBuilder"]

# Not Final: tests shorten it.
SLICE_SECONDS = 0.001
_KEYS_PER_STEP: Final = 64
# A smaller index is built even at the memory limit.
_NEGLIGIBLE_BYTES: Final = 1024 * 1024


class IndexBuilder:
    """For the loop's thread only. Each connection has at most one callback waiting."""

    def __init__(self, keyspace: Keyspace, memory: MemoryLimit) -> None:
        self._loop = asyncio.get_running_loop()
        self._table = keyspace.table
        self._memory = memory
        self._callbacks: list[Callable[[], None]] = []

    @property
    def is_ready(self) -> bool:
        """Whether prefixes are read without a pass over all keys. An installed snapshot ends it."""
        index = self._table.index
        return index is not None and index.is_complete

    def refusal(self) -> ErrorReply | None:
        """Return why the index cannot be begun, None if it can or has been."""
        needed_bytes = INDEX_BYTES_PER_KEY * self._table.entry_count
        if self._table.index is not None or needed_bytes <= _NEGLIGIBLE_BYTES:
            return None
        return self._memory.refuse_more(needed_bytes)

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Complete the index, and then call back."""
        if not self._callbacks:
            self._loop.call_soon(self._build)
        self._callbacks.append(callback)

    def _build(self) -> None:
        deadline = monotonic() + SLICE_SECONDS
        while not self._table.build_index(_KEYS_PER_STEP):
            if monotonic() >= deadline:
                self._loop.call_soon(self._build)
                return
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            self._loop.call_soon(callback)
