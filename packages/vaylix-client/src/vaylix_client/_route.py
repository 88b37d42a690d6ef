"""Which node of a cluster to connect to, when a URL names several. Pure.

Only the leader accepts writes, and its reads are never stale. So a connection is kept if its node
leads or is standalone. A node that does not lead any more refuses writes with SRV-037, and reads as
well, since the hello asks for that. Such a call has certainly not happened; it is repeated at the
leader, which the refusal names if it is known.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from vaylix_client.errors import ConnectError, NotLeaderError, NotSentError, OutcomeUnknownError
from vaylix_protocol import Entries, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_client._session import Outcome
    from vaylix_client._settings import Settings
    from vaylix_client.errors import ClientError

__all__ = ["PAUSE_SECONDS", "Route", "concerns_one_node", "leads", "named_leader"]

# Between two rounds through all nodes, and before a call is repeated.
PAUSE_SECONDS: Final = 0.05
_LEADER: Final = re.compile(r"the leader is .+ at (\S+):(\d+)")


class Route:
    """The nodes of a cluster, tried in round-robin order."""

    def __init__(self, settings: Settings) -> None:
        self.only = settings
        self.connect_seconds = settings.connect_timeout_seconds
        self._nodes = [settings]
        for host, port in settings.other_hosts:
            self._nodes.append(replace(settings, host=host, port=port, other_hosts=()))
        self._position = 0

    @property
    def is_single(self) -> bool:
        """Whether the URL names one server, whose role is then not checked."""
        return len(self._nodes) == 1

    @property
    def is_at_start(self) -> bool:
        """Whether all nodes have been tried."""
        return self._position == 0

    def next(self, seconds: float) -> Settings:
        """Return the next node; its share of the time that is left keeps it from holding us up."""
        node = self._nodes[self._position]
        self._position = (self._position + 1) % len(self._nodes)
        share = min(seconds, max(0.5, self.connect_seconds / len(self._nodes)))
        return replace(node, connect_timeout_seconds=max(0.001, share), reads_at_leader=True)

    def pause_seconds(self, error: ClientError, waited_seconds: float) -> float | None:
        """Return how long to wait before a call is repeated at the leader; `None` lets it fail."""
        if self.is_single or not isinstance(error, NotLeaderError):
            return None
        if waited_seconds >= self.connect_seconds:
            return None
        position = named_leader(error.message, self._nodes)
        if position is not None:
            self._position = position
        return PAUSE_SECONDS

    def no_leader(self) -> ConnectError:
        """Return the error for a cluster in which no node leads."""
        code = ErrorCode.NOT_LEADER
        names = ", ".join(node.address for node in self._nodes)
        return ConnectError.of(code, f"none of {names} leads the cluster", retryable=True)


def named_leader(message: str, nodes: Sequence[Settings]) -> int | None:
    """Return the position of the node that a refusal calls the leader, None if it is not there."""
    named = _LEADER.search(message)
    if named is None:
        return None
    found = [(node.host, node.port) == (named[1], int(named[2])) for node in nodes]
    return found.index(True) if True in found else None


def concerns_one_node(error: ClientError) -> bool:
    """Whether the next node is worth a try; a refused password would only be refused again."""
    is_lost = isinstance(error, ConnectError | NotSentError | OutcomeUnknownError)
    return is_lost or error.code == ErrorCode.CONNECTION_SLOTS_CLOSED.code


def leads(health: Outcome) -> bool:
    """Whether a node accepts writes, by its answer to HEALTH; assumed if that names no role."""
    if not isinstance(health, Entries):
        return True
    return dict(health.pairs).get(b"role", b"leader") in {b"leader", b"standalone"}
