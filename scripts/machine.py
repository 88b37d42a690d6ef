"""The cores and the memory that this process may use.

A container sees all cores and all memory of its host, so `os.cpu_count` can be far too high there.
Its limits are those of its control groups (cgroups), in version 1 or 2.
"""

from __future__ import annotations

import math
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

# A worker of pytest holds 0.35 GiB after the collection. The rest is for the programs it starts.
WORKER_BYTES = 768 << 20
# Each worker collects all tests, which further workers do not make quicker.
WORKERS_MAX = 16


def workers(waiting: int = 0, root: Path = Path("/")) -> int:
    """Return the number of processes for tests: one for each core, and `waiting` more.

    There are fewer if the memory is too small for them. `root` holds /proc and /sys.
    """
    return max(1, min(_cores(root) + waiting, _memory_bytes(root) // WORKER_BYTES, WORKERS_MAX))


def _cores(root: Path) -> int:
    limits = [os.cpu_count() or 1]
    if sys.platform == "linux":
        limits.append(len(os.sched_getaffinity(0)))
    for group in _groups(root, "cpu"):
        version_1 = _numbers(group / "cpu.cfs_quota_us") + _numbers(group / "cpu.cfs_period_us")
        match _numbers(group / "cpu.max") or version_1:
            case [quota, period]:
                limits.append(math.ceil(quota / period))
    return min(limits)


def _memory_bytes(root: Path) -> int:
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for group in _groups(root, "memory"):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            limits += _numbers(group / name)
    return min(limits)


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and of its ancestors, whose limits also hold."""
    for line in _text(root / "proc/self/cgroup").split("\n")[:-1]:
        _, controllers, path = line.split(":", 2)
        # The line of version 2 names no controller.
        if not controllers or controller in controllers.split(","):
            top = root / "sys/fs/cgroup" / (controller if controllers else "")
            own = Path(path.lstrip("/"))
            yield from (top / group for group in (own, *own.parents))


def _numbers(file: Path) -> list[int]:
    """Return the numbers in a file, without `max` and -1, which stand for no limit."""
    return [int(word) for word in _text(file).split() if word.isdigit()]


def _text(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes())
    except OSError:
        return ""
