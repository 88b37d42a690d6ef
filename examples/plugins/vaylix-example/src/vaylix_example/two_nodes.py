"""Ack mode `two-nodes`: a write is acknowledged when two nodes have it on disk.

A mode can only delay an acknowledgement, since a cluster always waits for a majority. A majority
has two nodes already, so this mode only shows the interface: a higher number makes it stricter.
"""

from __future__ import annotations

from vaylix_server import hookimpl
from vaylix_server.interfaces import AckMode, Progress


def acknowledged(progress: Progress) -> int:
    """Return the last index that two nodes have, or that a standalone server has."""
    return sorted(progress.match.values())[-2:][0]


@hookimpl
def vaylix_ack_modes() -> list[AckMode]:
    """Register the mode."""
    return [AckMode(name="two-nodes", acknowledged=acknowledged)]
