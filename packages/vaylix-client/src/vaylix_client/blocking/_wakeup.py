"""Waits for another thread on a `SimpleQueue`, whose `put` is safe in the handler of a signal."""

from __future__ import annotations

import queue
from contextlib import suppress
from typing import TypeVar

from vaylix_client._base.platform import wait_slices

T = TypeVar("T")


def wait_for_wakeup(wakeup: queue.SimpleQueue[T], seconds: float | None) -> T | None:
    """Take one item and return it, or return None after `seconds` without one."""
    for timeout in wait_slices(seconds):
        with suppress(queue.Empty):
            # In CPython 3.11 a timed `get` waits for ever if its time runs out between its first
            # two attempts to take the queue's lock. After this call it needs only one attempt.
            return wakeup.get_nowait()
        with suppress(queue.Empty):
            return wakeup.get(timeout=timeout)
    return None
