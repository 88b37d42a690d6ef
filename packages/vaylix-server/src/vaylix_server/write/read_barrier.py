"""What a read gets from the read barrier, which is `vaylix_node.internal.system.read_barrier`."""

from __future__ import annotations

from typing import Final, TypeAlias

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_protocol.refusals import USE_ANOTHER_NODE

# The time as of which to read, or the SRV-037 that answers the read.
Confirmation: TypeAlias = int | ErrorReply

UNCONFIRMED: Final = ErrorCode.NOT_LEADER.reply(
    "this node cannot confirm that its data is current: it reaches no leader, lags behind or is "
    f"paused; {USE_ANOTHER_NODE}, or try again",
)
