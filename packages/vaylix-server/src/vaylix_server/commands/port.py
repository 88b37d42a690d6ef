"""The settings that all connections on the port of a plugin share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.limits.quotas import Limits


@dataclass(frozen=True)
class Port:
    """The port of a plugin.

    Its connections differ from those of VTP2 in these ways:

    - They are always served, since their clients know nothing of leaders.
    - A pipeline abort refuses no new writes.
    - An evicted client gets the reason.
    - An oversized request is refused, and its connection stays open.
    - The reply to a read may exceed a frame.
    - A repeated wrong password counts once towards a lockout.
    - A transaction may be an `ExecEach`, whose values are bounded and whose parts are counted.
    """

    name: str
    limits: Limits
    # How long a client may be left without a reply; 0 for no limit.
    reply_seconds: float
    speaks_http: bool
