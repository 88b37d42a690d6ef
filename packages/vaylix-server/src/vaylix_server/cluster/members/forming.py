"""Which initial members a new cluster waits for, as fields of SHOW CLUSTER.

Only the coordinator dials during a bootstrap, so only it knows the state of all others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_node.internal.members.state import NewNode

if TYPE_CHECKING:
    from vaylix_node.internal.members.state import ClusterState
    from vaylix_node.internal.network.peers import Peers


def forming_fields(own: NewNode | ClusterState, peers: Peers) -> list[tuple[str, object]]:
    """Return address and state of each initial member, and a warning; nothing once it is formed."""
    if not isinstance(own, NewNode) or not own.initial_members:
        return []
    addresses, coordinator = own.initial_members, own.initial_names[0]
    others = [name for name in own.initial_names if name != own.node_id]
    if own.is_coordinator:
        present = [name for name in others if peers.connected_address(name)]
        absent = {
            name: peers.failure(name) or "no answer" for name in others if name not in present
        }
    elif peers.has_stream_from(coordinator):
        present = [coordinator]
        absent = dict.fromkeys(others[1:], f"{coordinator} has the details")
    else:
        present, absent = [], {coordinator: "it has not connected to this node"}
    # Of several candidates, any may be the one that the coordinator waits for.
    is_certain = own.is_coordinator or len(absent) == 1
    states = dict.fromkeys([own.node_id, *present], "present")
    states |= dict.fromkeys(absent if is_certain else (), "missing")
    fields: list[tuple[str, object]] = []
    for name in own.initial_names:
        fields.append((f"initial_member.{name}.address", addresses[name]))
        fields.append((f"initial_member.{name}.state", states.get(name, "unknown")))
    awaited = (" and " if is_certain else " or ").join(
        f"{name} at {addresses[name]} ({why})" for name, why in absent.items()
    )
    warning = (
        f"the new cluster waits for {awaited}; start all initial members with the same "
        "--cluster-peers and password, or use CLUSTER JOIN if the others have formed a cluster"
    )
    return [*fields, ("warning", warning if absent else None)]
