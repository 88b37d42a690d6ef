"""File descriptors: each connection takes one, and the process starts with few.

Most systems let a process raise its soft limit up to the hard one by itself.
"""

from __future__ import annotations

import resource

# For listeners, the log, snapshots, the archive, plugins and the interpreter.
RESERVED = 128
# Below this, a warning serves the operator better than a lower limit.
_FITTED_MIN = 256


def fit_connections(wanted: int) -> int:
    """Return `wanted`, or fewer connections if the hard limit has no descriptors for so many."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if hard == resource.RLIM_INFINITY:
        return wanted
    return min(wanted, max(hard - RESERVED, _FITTED_MIN))


def provide_descriptors(max_connections: int) -> str | None:
    """Raise the soft limit to fit all connections; return a warning if the hard limit is lower."""
    needed = max_connections + RESERVED
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return None
    allowed = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    if allowed >= needed:
        return None
    return (
        f"--max-connections {max_connections} needs {needed} file descriptors, and this process "
        f"may have {hard}: raise its limit (LimitNOFILE of systemd, ulimit -n), or allow fewer "
        f"connections"
    )
