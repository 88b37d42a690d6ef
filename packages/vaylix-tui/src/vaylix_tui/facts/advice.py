"""Troubleshooting advice for an unhealthy node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_tui.facts.text import duration

if TYPE_CHECKING:
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts

__all__ = ["advice"]


def advice(cluster: ClusterFacts, node: NodeFacts) -> list[str]:
    """Return sentences about the state of a node and the next steps."""
    _, words = cluster.state(node)
    if not node.answers:
        return _unreachable(cluster, node)
    if node.problem is not None:
        lines = [each.strip() for each in node.problem.split(";")]
        if node.has_failed:
            lines.append("Fix the cause, then restart the server.")
        return lines
    return [f"{node.name} is {words}."]


def _unreachable(cluster: ClusterFacts, node: NodeFacts) -> list[str]:
    since = "" if node.failing_seconds is None else f" for {duration(int(node.failing_seconds))}"
    lines = [f"{node.name} does not answer{since}: {node.failure or 'timed out'}."]
    if node in cluster.hidden:
        return [*lines, "The leader can reach it, so check the network path from this machine."]
    if node.failure == "connection refused":
        lines.append("The host is up, but nothing listens on the port: restart the server.")
    else:
        lines.append("Check that its host is up and reachable from here.")
    if cluster.is_cluster:
        lines.append("Start it with the same data directory and the same --node-id.")
        lines.append("If its disk is lost, remove the member and add a node with a new ID.")
    return lines
