"""Troubleshooting advice for an unhealthy node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_tui.facts.text import duration, join_names

if TYPE_CHECKING:
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts


def advice(cluster: ClusterFacts, node: NodeFacts) -> list[str]:
    """Return sentences about the state of a node and the next steps."""
    warning = cluster.forming.replication.get("warning", "none") if cluster.forming else "none"
    if warning != "none":
        return [*_of_node(cluster, node)[:2], f"{warning[:1].upper()}{warning[1:]}."]
    if cluster.is_quorum_lost and cluster.answering:
        return [*_of_node(cluster, node)[:2], "", *_recovery(cluster)]
    if not cluster.has_leader and any(cluster.find(name) is None for name in cluster.voters):
        return [
            *_of_node(cluster, node),
            "Check the other members: they are not polled with --only or --data-dir.",
            "If most of them are gone for good, see: vaylix cluster recover --help",
        ]
    return _of_node(cluster, node)


def emptied_remedy(cluster: ClusterFacts, node: NodeFacts) -> str:
    """Return what to do about a member that has lost its data directory."""
    if node.name in cluster.voters:
        return "R replaces it."
    # A removal would fence a replica that has rejoined by then.
    return "A read replica rejoins by itself."


def _recovery(cluster: ClusterFacts) -> list[str]:
    """Return the steps after a loss of the quorum, from the survivor with the newest data."""
    best = max(cluster.answering, key=lambda node: node.applied or 0)
    missing = [name for name in cluster.voters if cluster.find(name) not in cluster.answering]
    return [
        (
            f"The quorum is lost. Start {join_names(missing, 'or')} again if you can, with the same"
            " data directory and --node-id: then no write is lost."
        ),
        "",
        (
            f"If they are gone for good, make a new cluster from {best.name}, which has the newest"
            " data of the nodes that answer. Writes that it has not received are lost."
        ),
        f"  1. Stop {best.name}. On its host, see what would be lost:",
        "       vaylix cluster recover --data-dir DIR",
        "  2. Recover, then start it as before:",
        "       vaylix cluster recover --data-dir DIR --yes",
        "  3. Destroy the data directories of all other old members before they start again.",
        "  4. Join new nodes with empty directories: a on the first screen.",
    ]


def _of_node(cluster: ClusterFacts, node: NodeFacts) -> list[str]:
    _, words = cluster.state(node)
    if not node.answers:
        return _unreachable(cluster, node)
    if cluster.is_emptied(node):
        return [f"{node.name} has lost its data directory. {emptied_remedy(cluster, node)}"]
    if node.problem is not None:
        lines = [each.strip() for each in node.problem.split(";")]
        # The other reasons name their remedy, or end without a restart.
        if node.problem.startswith("log_failed") and "restart" not in node.problem:
            lines.append("Fix the cause, then restart the server.")
        return lines
    return [f"State of {node.name}: {words}."]


def _unreachable(cluster: ClusterFacts, node: NodeFacts) -> list[str]:
    since = "" if node.failing_seconds is None else f" for {duration(int(node.failing_seconds))}"
    lines = [f"{node.name} does not answer{since}: {node.failure or 'timed out'}."]
    if node in cluster.hidden:
        return [*lines, "The leader can reach it, so check the network path from this machine."]
    if (node.failure or "").startswith("bad certificate"):
        return [*lines, "Name its CA with --tls-ca-cert, and use a name that the certificate has."]
    if node.failure == "connection refused":
        lines.append("The host is up, but nothing listens on the port: restart the server.")
    else:
        lines.append("Check that its host is up and reachable from here.")
    if cluster.is_cluster:
        lines.append("Start it with the same data directory and the same --node-id.")
        lines.append("If its disk is lost, start it with that ID and an empty directory, no copy.")
        if node.name not in cluster.voters:
            return [*lines, emptied_remedy(cluster, node)]
        lines.append("At its old address, R replaces it once it is shown as emptied.")
        lines.append("Elsewhere, use --replication-role follower, remove it (d) and join it (a).")
    return lines
