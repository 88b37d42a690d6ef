"""Decides which file operations of a server fail, and how.

A *point* is an operation, the kind of its file, and the functions that have called it. A seed
chooses some points, and each fails once. So a rare rename fails as often as the append to the log.
"""

import errno
import os
import random
import re
import sys
from pathlib import Path

from simulation.reached import State, reach
from simulation.world import threads
from simulation.world.journal import journal
from simulation.world.loop import KilledError, loop
from simulation.world.page_cache import page_cache, volume_of

KINDS = ("kill", "power", "error", "full", "slow")
BLOCK_BYTES, VOLUME_BYTES = 4096, 100 << 30
_SHARE_OF_POINTS = 0.2
# More would keep a cluster from settling within the time of `eventually`.
_FAULTS_IN_A_STEP = 2
_CALLERS_OF_A_POINT = 5
# After a sync of this length, a server syncs in a thread.
_LOOP_SYNC_SECONDS_MAX = 0.005
_POLL_SECONDS = 0.5


class DiskFaults:
    def __init__(self):
        self.kinds, self.seed = (), 0
        # Called when a fault begins or ends.
        self.on_change = lambda: None
        # The size of each full volume; 0 if another program takes all space that is freed.
        self.capacities = {}
        self.slow_until = 0
        # For each volume that stutters or hangs, a function that returns the seconds of a sync.
        self.delays = {}
        # An action sets this. It is called with the size of a backfill that is being stored.
        self.before_backfill = None
        self._faults_left = 0
        self._visits_left = {}

    @property
    def is_active(self):
        """Whether a volume is full or slow."""
        return bool(self.capacities or self.delays) or self.slow_until > loop.now

    def allow(self):
        self._faults_left = _FAULTS_IN_A_STEP if self.kinds else 0

    def forbid(self):
        self._faults_left = 0

    def fill(self, volume, seconds, free_bytes=None):
        """Without `free_bytes`, the removal of a file makes no space."""
        if volume not in self.capacities:
            journal.note("disk", f"{volume} is full for {seconds:.1f} s; free: {free_bytes}")
            self.capacities[volume] = 0 if free_bytes is None else _used_bytes(volume) + free_bytes
            loop.call_outside(seconds, self._free, volume)
            self.on_change()

    def delay_syncs(self, volumes, seconds_of_sync):
        """Slow the volumes down, and return the function that ends this."""

        def end():
            journal.note("disk", f"{volumes} are quick again")
            for volume in volumes:
                del self.delays[volume]
            # The syncs that wait must end, and their servers must notice that.
            self.slow_until = max(self.slow_until, loop.now + 2 * _POLL_SECONDS)
            self.on_change()

        journal.note("disk", f"{volumes} are slow")
        self.delays |= dict.fromkeys(volumes, seconds_of_sync)
        self.on_change()
        return end

    def free_bytes(self, process, path):
        capacity = self.capacities.get(volume_of(path))
        if capacity is None:
            return VOLUME_BYTES
        process.had_disk_fault = True
        return capacity and max(0, capacity - _used_bytes(volume_of(path)))

    def before(self, process, operation, path, tear):
        """Return if the operation is to happen. `tear` does the part that precedes a kill."""
        if self.delays and operation == "sync":
            self._wait_for_sync(volume_of(path))
        if not self._faults_left:
            return
        point = f"{operation} {_kind_of_file(path)} in {_callers()}"
        if point not in self._visits_left:
            draw = random.Random(f"{self.seed} {point}")
            # A start has most of the points.
            is_chosen = draw.random() < _SHARE_OF_POINTS / (1 if process.is_started else 3)
            self._visits_left[point] = draw.choice((1, 1, 1, 2, 3)) if is_chosen else 0
        self._visits_left[point] -= 1
        if self._visits_left[point] == 0:
            self._fail(process, path, point, tear)

    def _wait_for_sync(self, volume):
        seconds = self.delays[volume]() if volume in self.delays else 0
        if not threads.is_in_thread():
            # All processes share the loop, so it cannot wait long.
            seconds = min(seconds, _LOOP_SYNC_SECONDS_MAX)
        ends_at = loop.now + seconds
        while volume in self.delays and loop.now < ends_at:
            threads.sleep(min(ends_at - loop.now, _POLL_SECONDS))

    def _fail(self, process, path, point, tear):
        draw = random.Random(f"{point} {self.seed}")
        kind = draw.choice(self.kinds)
        # All processes share the loop, so it cannot wait.
        if kind == "slow" and not threads.is_in_thread():
            return
        journal.note("disk", f"{kind} of {process.name} at {point}")
        self._faults_left -= 1
        self.on_change()
        process.had_disk_fault = True
        if kind == "error":
            reach(State.IO_ERROR)
            raise os_error(errno.EIO, path)
        if kind == "full":
            self.fill(volume_of(path), draw.uniform(1, 9), draw.choice((None, None, 0, 100_000)))
        elif kind == "slow":
            seconds = draw.choice((0.3, 2, 6))
            self.slow_until = max(self.slow_until, loop.now + seconds)
            threads.sleep(seconds)
        else:
            reach(State.KILL_IN_FILE_OPERATION)
            tear()
            process.kill()
            if kind == "power":
                page_cache.cut_power(process.volume, draw)
            raise KilledError

    def _free(self, volume):
        journal.note("disk", f"{volume} has space again")
        del self.capacities[volume]
        self.on_change()


def in_whole_blocks(size):
    return -(-size // BLOCK_BYTES) * BLOCK_BYTES


def os_error(number, *path):
    return OSError(number, os.strerror(number), *path)


def _used_bytes(volume):
    return sum(
        in_whole_blocks(each.stat().st_size) for each in Path(volume).rglob("*") if each.is_file()
    )


def _kind_of_file(path):
    volume, _, name = path.partition("/")
    return "backup" if volume == "backup" else re.sub(r"[0-9a-f]{6,}|\d+", "N", name) or "."


def _callers():
    names, frame = [], sys._getframe()
    while (frame := frame.f_back) and len(names) < _CALLERS_OF_A_POINT:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("vaylix") and not module.endswith(("vfs", "_platform")):
            names.append(frame.f_code.co_name)
    return "<".join(names)


disk_faults = DiskFaults()
