"""Queues the reads of large prefixes, so that other requests are served between them.

A change wakes all watchers of a prefix together, and each then reads it. At milliseconds for each,
a hundred of them in one turn of the loop would delay heartbeats and all other clients.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorReply

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.write.read_barrier import Confirmation
    from vaylix_server.write.write_path import WritePath
    from vaylix_storage import Keyspace


# A prefix of so many keys costs no more than other requests do.
_SMALL_KEYS_MAX: Final = 64
# Two milliseconds of work. A larger prefix has a round to itself.
ROUND_KEYS: Final = 1024


class PrefixReadQueue:
    """For the loop's thread only. Each connection has at most one read waiting.

    A round ends with a confirmation: in a cluster its reads wait for one, and are answered by then.
    """

    def __init__(self, keyspace: Keyspace, path: WritePath) -> None:
        self._loop = asyncio.get_running_loop()
        self._keyspace = keyspace
        self._path = path
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque()
        # The keys of the reads of this round; 0 while there is none.
        self._round_keys = 0

    def admit(self, prefix: bytes, resume: Callable[[], None]) -> bool:
        """Return whether the prefix may be read now; if not, call `resume` when it may."""
        count = self._keyspace.indexed_count(prefix, ROUND_KEYS)
        if count <= _SMALL_KEYS_MAX:
            return True
        if self._round_keys >= ROUND_KEYS:
            self._waiting.append((count, resume))
            return False
        self._add(count)
        return True

    def _add(self, count: int) -> None:
        if not self._round_keys:
            self._loop.call_soon(self._path.read_barrier, self._next_round)
        self._round_keys += count

    def _next_round(self, confirmation: Confirmation) -> None:
        self._round_keys = 0
        # Reads that will be refused cost nothing, and must not each wait for a timeout.
        is_refused = isinstance(confirmation, ErrorReply)
        while self._waiting and (is_refused or self._round_keys < ROUND_KEYS):
            count, resume = self._waiting.popleft()
            self._loop.call_soon(resume)
            self._add(count)
