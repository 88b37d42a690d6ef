"""Prepares the ordered index of the keys for a prefix, a millisecond at a time.

It builds the index at its first use. After a mass expiry it frees the dead keys first, since a read
would pass over all of them in one turn of the loop.
"""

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


# Not Final: tests shorten it.
SLICE_SECONDS = 0.001
_KEYS_PER_STEP: Final = 64
# A read passes over so many, which costs as much as the largest tag does.
DEAD_KEYS_MAX: Final = 10_000
# A smaller index is built even at the memory limit.
_NEGLIGIBLE_BYTES: Final = 1024 * 1024


class IndexBuilder:
    """For the loop's thread only. Each connection has at most one callback waiting.

    `sweep_time_ms` returns up to which time dead keys may leave memory.
    """

    def __init__(
        self, keyspace: Keyspace, memory: MemoryLimit, sweep_time_ms: Callable[[], int]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._keyspace = keyspace
        self._sweep_time_ms = sweep_time_ms
        self._table = keyspace.table
        self._memory = memory
        self._callbacks: list[Callable[[], None]] = []

    @property
    def is_ready(self) -> bool:
        """Whether prefixes are read without a pass over all keys. An installed snapshot ends it."""
        index = self._table.index
        return index is not None and index.is_complete

    def is_ready_for(self, prefix: bytes) -> bool:
        """Return whether the index is complete, and a read passes over few dead keys."""
        return self.is_ready and (
            self._table.due_count(self._sweep_time_ms()) <= DEAD_KEYS_MAX
            or self._keyspace.indexed_count(prefix, DEAD_KEYS_MAX + 1) <= DEAD_KEYS_MAX
        )

    def refusal(self) -> ErrorReply | None:
        """Return why the index cannot be begun, None if it can or has been."""
        needed_bytes = INDEX_BYTES_PER_KEY * self._table.entry_count
        if self._table.index is not None or needed_bytes <= _NEGLIGIBLE_BYTES:
            return None
        return self._memory.refuse_more(needed_bytes)

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Make the index ready for every prefix, and then call back."""
        if not self._callbacks:
            self._loop.call_soon(self._build)
        self._callbacks.append(callback)

    def _build(self) -> None:
        deadline, table, now_ms = monotonic() + SLICE_SECONDS, self._table, self._sweep_time_ms()
        # Half, so that keys which go on expiring do not make the callers wait again at once.
        surplus = table.due_count(now_ms) - DEAD_KEYS_MAX // 2
        while surplus > 0 or not table.build_index(_KEYS_PER_STEP):
            if surplus > 0:
                self._keyspace.expire_step(now_ms, _KEYS_PER_STEP)
                surplus -= _KEYS_PER_STEP
            if monotonic() >= deadline:
                self._loop.call_soon(self._build)
                return
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            self._loop.call_soon(callback)
