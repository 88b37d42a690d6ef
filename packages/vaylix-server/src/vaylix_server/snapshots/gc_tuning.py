"""Keeping the garbage collector of Python out of the way of requests.

A collection visits every item of every container in its generation, and what is in no cache costs
it most. The entries of the keyspace are nothing to it (see `vaylix_storage`), but what a command or
a connection holds for a while is: so the youngest generation is small, or each of its collections
would be a stall. The older ones must not meet the containers of a snapshot or a backup, which hold
a million items.
"""

from __future__ import annotations

import gc
import threading
from typing import TYPE_CHECKING, ClassVar, Self

if TYPE_CHECKING:
    from types import TracebackType


# New containers, less those released, before the youngest generation is collected. A batch of
# evaluated Redis commands holds a few thousand for a moment, and must not start a collection.
_YOUNG_MAX = 4_000
# The same while containers may hold thousands of items, each of which is visited then: 40 us for
# two thousand.
_LARGE_YOUNG_MAX = 50
# Young collections before the next generation is collected, and a threshold never reached.
_YOUNG_COLLECTIONS_MAX = 25
_NEVER = 1_000_000_000


def tune_gc() -> None:
    """Keep the collector away from what lives as long as the server.

    What was loaded is frozen, and full collections do not start by themselves; sessions break
    their own cycles when they end, so that young collections suffice.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_MAX, _YOUNG_COLLECTIONS_MAX, _NEVER)


class GcPause:
    """A context in which only the youngest generation is collected, but often; they may overlap.

    For work of a few seconds that holds large containers: each of them is visited once, and few
    of them at a time. The thresholds belong to the process, so all servers in it share the state.
    """

    _lock: ClassVar = threading.RLock()
    _depth: ClassVar[int] = 0
    _thresholds: ClassVar[tuple[int, int, int]] = (0, 0, 0)

    def __enter__(self) -> Self:
        """Put the older generations off, and keep the youngest small."""
        with GcPause._lock:
            if GcPause._depth == 0:
                GcPause._thresholds = gc.get_threshold()
                gc.set_threshold(_LARGE_YOUNG_MAX, _NEVER, _NEVER)
            GcPause._depth += 1
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Restore the thresholds when the last context ends."""
        del kind, error, traceback
        with GcPause._lock:
            GcPause._depth -= 1
            if GcPause._depth == 0:
                gc.set_threshold(*GcPause._thresholds)
