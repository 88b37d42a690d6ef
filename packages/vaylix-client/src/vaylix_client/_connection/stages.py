"""Where a pipeline to a cluster waits for replies, so that a failover loses no read. Pure.

A read ahead of an applied write cannot be repeated. The log has its result only if the read names
its keys, and reaches the server together with a write. So listings, and the reads ahead of the
first write, are answered before the next write is sent. A stage costs one round trip.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_client._connection.lost_requests import is_recoverable
from vaylix_protocol import Exists, Get, MGet, Read, Ttl

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_protocol import Command


_NAMED_READS: Final = frozenset((Get, Exists, MGet, Ttl, Read))


def stage_starts(commands: Sequence[Command]) -> set[int]:
    """Return the positions of the writes that are sent only when all earlier replies are in."""
    starts: set[int] = set()
    has_listing = has_write = False
    for position, command in enumerate(commands):
        if command.reads_only:
            has_listing = has_listing or (
                type(command) not in _NAMED_READS and is_recoverable(command)
            )
            continue
        # The server may get the leading reads alone. Later ones follow a write.
        if has_listing or (position > 0 and not has_write):
            starts.add(position)
        has_listing, has_write = False, True
    return starts
