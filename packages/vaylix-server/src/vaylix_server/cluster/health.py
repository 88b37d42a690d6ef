"""The reasons of HEALTH that follow from the state of a node: one rule each, in two tables.

A rule returns `name` or `name: text`, or None if it does not apply. Failures that begin and end
with an event are reported to `Problems` instead, or to `Serving` if the node must stop serving.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_replication import Status
    from vaylix_server.cluster.node import ClusterNode

__all__ = ["NodeView", "degraded_reasons", "unavailable_reason"]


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


_Rule = Callable[[NodeView], str | None]


def _when(name: str, applies: Callable[[NodeView], object]) -> _Rule:
    return lambda view: name if applies(view) else None


# Why clients should use another node, so that `ready` is false. The first that applies counts.
_UNAVAILABLE: Final[tuple[_Rule, ...]] = (
    _when("upgrade_needed", lambda v: v.status and v.status.semantics_barrier is not None),
    _when("replication_paused", lambda v: v.node.driver.is_paused),
    _when(
        "election_in_progress",
        lambda v: v.role != "follower" and not v.node.driver.is_active_leader,
    ),
    _when("awaiting_leader", lambda v: v.role == "follower" and not v.has_leader),
    _when("replication_stale", lambda v: v.role == "follower" and v.is_stale),
    _when("catching_up", lambda v: v.role == "follower" and not v.node.catch_up.is_current),
)

# What needs an operator while `ready` stays true. All that apply are listed.
_DEGRADED: Final[tuple[_Rule, ...]] = ()


def unavailable_reason(view: NodeView) -> str | None:
    """Return why the cluster keeps this node from serving clients, None if it does not."""
    return next((reason for rule in _UNAVAILABLE if (reason := rule(view))), None)


def degraded_reasons(view: NodeView) -> list[str]:
    """Return what is wrong although clients can use this node."""
    return [reason for rule in _DEGRADED if (reason := rule(view))]
