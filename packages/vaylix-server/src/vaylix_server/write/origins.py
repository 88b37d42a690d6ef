"""The origin of a run: the connection of a client that recovers outcomes; see `state.outcomes`."""

from __future__ import annotations

from typing import Final

import msgspec

from vaylix_protocol import ErrorCode

# The write was not logged. The code makes the client recover, which gives it a new origin.
ORIGIN_CLOSED: Final = ErrorCode.ACK_TIMEOUT.reply(
    "the leader takes no more writes of this connection; send RECOVER on a new one"
)


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An origin, as a run names it. It is forwarded, so the fields are part of the peer protocol.

    No entry up to `open_index` closes it. `request_ids` are those of all commands, joined.
    With `closes` the run is not from the origin, but closes it.
    """

    name: bytes
    open_index: int = 0
    request_ids: bytes = b""
    closes: bool = False
