"""The reasons of HEALTH that follow from the state of a node: one rule each.

Failures that begin and end with an event are reported to `Problems` instead, or to `Serving` if the
node must stop serving.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication import Status
    from vaylix_server.cluster.node import ClusterNode

__all__ = ["NodeView", "unavailable_reason"]


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """A node at one moment. `status` is None until it belongs to a cluster."""

    node: ClusterNode
    status: Status | None
    # As HEALTH names it.
    role: str
    has_leader: bool
    # Whether a follower has not heard from its leader for too long.
    is_stale: bool


# Why clients should use another node, so that `ready` is false. The first that applies counts.
_UNAVAILABLE: Final[dict[str, Callable[[NodeView], object]]] = {
    "upgrade_needed": lambda v: v.status and v.status.semantics_barrier is not None,
    "replication_paused": lambda v: v.node.driver.is_paused,
    "election_in_progress": lambda v: v.role != "follower" and not v.node.driver.is_active_leader,
    "awaiting_leader": lambda v: v.role == "follower" and not v.has_leader,
    "replication_stale": lambda v: v.role == "follower" and v.is_stale,
    "catching_up": lambda v: v.role == "follower" and not v.node.catch_up.is_current,
}


def unavailable_reason(view: NodeView) -> str | None:
    """Return why the cluster keeps this node from serving clients, None if it does not."""
    return next((name for name, applies in _UNAVAILABLE.items() if applies(view)), None)
