"""Where a pipeline to a cluster waits for replies, so that a failover loses no read. Pure.

A read ahead of an applied write cannot be repeated. The log has its result only if the read names
its keys, and reaches the server together with a write. Any other read is answered before the next
write is sent. The server would wait for that answer anyway, so a stage costs one round trip.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_client._base.request_limit import bulk_bytes
from vaylix_client._connection.lost_requests import is_recoverable
from vaylix_protocol import Exists, Get, MGet, Read, Ttl

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_protocol import Command


_NAMED_READS: Final = frozenset((Get, Exists, MGet, Ttl, Read))
# So much fits into one packet of any usual network.
_PACKET_BYTES: Final = 1200
# A frame with a short key.
_REQUEST_BYTES: Final = 100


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
        # Later reads arrive with the end of the write before them.
        is_apart = (
            not has_write
            and position > 0
            and (position + 1) * _REQUEST_BYTES + bulk_bytes(command) > _PACKET_BYTES
        )
        if has_listing or is_apart:
            starts.add(position)
        has_listing, has_write = False, True
    return starts
