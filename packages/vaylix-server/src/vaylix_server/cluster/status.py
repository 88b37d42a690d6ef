"""The read-only view of a `ClusterNode`, for reports, metrics and the admission of commands."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.members.membership import Membership
    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_server.cluster.members.secret import SecretKeeper
    from vaylix_server.cluster.messages import ClusterView
    from vaylix_server.cluster.monitors.catch_up import CatchUp
    from vaylix_server.cluster.monitors.data_check import DataCheck
    from vaylix_server.cluster.monitors.leader_link import LeaderLink
    from vaylix_server.cluster.monitors.stalled_writes import StalledWrites
    from vaylix_server.cluster.monitors.voters import VoterWatch


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterStatus:
    """The parts of a node, for queries only. Used on the loop's thread only."""

    store: StateStore
    driver: DriverStatus
    membership: Membership
    catch_up: CatchUp
    voters: VoterWatch
    stalled_writes: StalledWrites
    leader_link: LeaderLink
    data_check: DataCheck
    view: Callable[[], ClusterView | None]
    # How far caches must shrink for each of the other voters.
    cache_shares: Callable[[], list[float]]
    silent_members: Callable[[], list[str]]
    # Cause and remedy, if the members know this node with another directory.
    emptied: Callable[[], str | None]
    # See `forming_fields`.
    forming: Callable[[], list[tuple[str, object]]]
    secret: SecretKeeper
    peers: Peers
