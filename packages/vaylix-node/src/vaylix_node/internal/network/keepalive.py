"""TCP keepalive for the connections between nodes.

Those between followers are idle until a failover needs them. A firewall may forget one meanwhile,
without a reset. The kernel answers the probes, so a busy peer keeps its connections.
"""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.system.platform import enable_keepalive, set_user_timeout

if TYPE_CHECKING:
    import asyncio


_INTERVAL_SECONDS: Final = 1


def keep_alive(transport: asyncio.BaseTransport, timeout_ms: int) -> None:
    """Have a TCP connection closed when its data or probes stay unacknowledged for so long."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6):
        enable_keepalive(sock, _INTERVAL_SECONDS, _INTERVAL_SECONDS)
        set_user_timeout(sock, timeout_ms, _INTERVAL_SECONDS)
