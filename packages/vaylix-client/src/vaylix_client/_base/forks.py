"""Clients in a forked process: `fork` copies their connections and locks.

Both processes would read from the same socket, and each would get the answers of the other.
`os.fork` runs a hook, but a program that forks in C, as uWSGI does, runs none. So every entry point
that touches the state of a process calls `check_fork` first.
"""

from __future__ import annotations

import os
import random
import threading
from typing import Final, Protocol
from weakref import WeakSet

# From 0 to 1. `random.random` gives all children of a fork in C the same numbers.
random_fraction: Final = random.SystemRandom().random


class Forkable(Protocol):
    """Something that has connections or locks."""

    def after_fork(self) -> None:
        """Stop using what belongs to the parent. Called in any thread of the child, before use.

        It must not block. It is called again if an exception from outside interrupts it.
        """


class _Process:
    """Resets the watched objects once in a new process."""

    def __init__(self) -> None:
        # Other threads wait for the reset. The thread that runs it may make new clients meanwhile.
        self._lock = threading.RLock()
        self._is_resetting = False
        self.is_reset = False

    def reset(self) -> None:
        with self._lock:
            if self.is_reset or self._is_resetting:
                return
            try:
                self._is_resetting = True
                for client in list(_watched):
                    client.after_fork()
                # The id of an ancestor can be given out again.
                for pid in _processes.keys() - {os.getpid()}:
                    del _processes[pid]
                self.is_reset = True
            finally:
                self._is_resetting = False


_watched: WeakSet[Forkable] = WeakSet()
# By process id, since the lock of the parent may have been copied while it was held.
_processes: dict[int, _Process] = {}


def watch_forks(client: Forkable) -> None:
    """Call `client.after_fork()` in every process that is forked from this one."""
    # Otherwise a later check would take a client of this process for one of the parent.
    check_fork()
    _watched.add(client)


def check_fork() -> None:
    """Reset all watched objects, if this process was forked since the last check. Thread-safe."""
    pid = os.getpid()
    process = _processes.get(pid) or _processes.setdefault(pid, _Process())
    if not process.is_reset:
        process.reset()


if hasattr(os, "register_at_fork"):
    # Closes the copies of sockets also in a child that never uses a client.
    os.register_at_fork(after_in_child=check_fork)
