"""Keeping the garbage collector of Python out of the way of requests.

A collection visits every item of every container in its generation, and what is in no cache costs
it most. The entries of the keyspace are nothing to it (see `vaylix_storage`), but what a command or
a connection holds for a while is: so the youngest generation is small, or each of its collections
would be a stall. The older ones must not meet the containers of a snapshot or a backup, which hold
a million items.

Code breaks its own reference cycles. Full collections free those of libraries, and overlooked ones.
They stop the event loop, so their length must not grow with the keys or the connections:

1. What the start has loaded is frozen, so no collection visits it.
2. The survivors of a slow full collection are frozen, too. So the next visits only newer objects.
3. A full collection follows within a second when objects reach the oldest generation.

A frozen object is still freed with its last reference, but never as part of a cycle.

Python 3.14.0 to 3.14.4 have an incremental collector, with no middle generation and no third
threshold. For rule 3, its automatic collections are counted instead.
"""

from __future__ import annotations

import gc
import threading
from time import thread_time
from typing import TYPE_CHECKING, ClassVar, Self

if TYPE_CHECKING:
    import asyncio


# New containers, less those released, before the youngest generation is collected. A batch of
# evaluated Redis commands holds a few thousand for a moment, and must not start a collection.
_YOUNG_MAX = 4_000
# The same while containers may hold thousands of items, each of which is visited then: 40 us for
# two thousand.
_LARGE_YOUNG_MAX = 50
# The incremental collector puts young collections off, and marks all live objects in one pass. So
# it had better not run then. A backup holds about 2,500 containers for a million keys.
_LARGE_YOUNG_MAX_IF_INCREMENTAL = 50_000
# Young collections before the next generation is collected, and a threshold never reached.
_YOUNG_COLLECTIONS_MAX = 25
_NEVER = 1_000_000_000
_POLL_SECONDS = 1.0
# The longest time between full collections. An idle server starts no collection by allocating.
_FULL_INTERVAL_SECONDS = 10.0
# In CPU time, so that a busy machine freezes nothing.
_SLOW_SECONDS = 0.01


def tune_gc(loop: asyncio.AbstractEventLoop) -> None:
    """Schedule the collections of the process, as long as the loop runs.

    Only for a server that owns its process: an embedding application has its own settings.
    """
    gc.collect()
    gc.freeze()
    GcPause.set_usual_thresholds((_YOUNG_MAX, _YOUNG_COLLECTIONS_MAX, _NEVER))
    if _is_incremental() and _Increments.note not in gc.callbacks:
        gc.callbacks.append(_Increments.note)
    _collect_when_due(loop, loop.time() + _FULL_INTERVAL_SECONDS)


def _is_incremental() -> bool:
    """Return whether the collector has ignored the third threshold; call it after setting one."""
    return gc.get_threshold()[2] == 0


class _Increments:
    """The collections since the last full one; `gc.get_stats` omits those that were put off."""

    count: ClassVar[int] = 0

    @classmethod
    def note(cls, phase: str, info: dict[str, int]) -> None:
        if phase == "stop":
            cls.count = 0 if info["generation"] == 2 else cls.count + 1


def _collect_when_due(loop: asyncio.AbstractEventLoop, due_at: float) -> None:
    has_new_old_objects = gc.get_count()[2] > 0 or _Increments.count > _YOUNG_COLLECTIONS_MAX
    if (has_new_old_objects or loop.time() >= due_at) and not GcPause.is_active():
        started = thread_time()
        gc.collect()
        if thread_time() - started > _SLOW_SECONDS:
            gc.freeze()
        due_at = loop.time() + _FULL_INTERVAL_SECONDS
    loop.call_later(_POLL_SECONDS, _collect_when_due, loop, due_at)


class GcPause:
    """A context in which only the youngest generation is collected, but often; they may overlap.

    For work of a few seconds that holds large containers: each of them is visited once, and few
    of them at a time. The incremental collector cannot do that, and runs seldom instead.
    The thresholds belong to the process, so all servers in it share the state.
    """

    _lock: ClassVar = threading.RLock()
    _depth: ClassVar[int] = 0
    _thresholds: ClassVar[tuple[int, int, int]] = (0, 0, 0)

    @classmethod
    def is_active(cls) -> bool:
        """Return whether any context is open."""
        return cls._depth > 0

    @classmethod
    def set_usual_thresholds(cls, thresholds: tuple[int, int, int]) -> None:
        """Set the thresholds that hold outside of the contexts, also while one is open."""
        with cls._lock, cls():
            cls._thresholds = thresholds

    def __enter__(self) -> Self:
        """Put the older generations off, and keep the youngest small."""
        with GcPause._lock:
            if GcPause._depth == 0:
                GcPause._thresholds = gc.get_threshold()
                gc.set_threshold(_LARGE_YOUNG_MAX, _NEVER, _NEVER)
                if _is_incremental():
                    gc.set_threshold(_LARGE_YOUNG_MAX_IF_INCREMENTAL)
            GcPause._depth += 1
        return self

    def __exit__(self, *_: object) -> None:
        """Restore the thresholds when the last context ends."""
        with GcPause._lock:
            GcPause._depth -= 1
            if GcPause._depth == 0:
                gc.set_threshold(*GcPause._thresholds)
