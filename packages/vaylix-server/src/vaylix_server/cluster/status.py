"""The read-only view of a `ClusterNode`, for reports, metrics and the admission of commands."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_replication import Status
    from vaylix_server.cluster.messages import ClusterView
    from vaylix_server.state.digest import Digest


class _Membership(Protocol):
    @property
    def is_member(self) -> bool: ...


class _CatchUp(Protocol):
    @property
    def is_current(self) -> bool: ...
    @property
    def is_lagging(self) -> bool: ...
    def is_stale(self, status: Status) -> bool: ...


class _Voters(Protocol):
    @property
    def missing(self) -> dict[str, bool]: ...


class _StalledWrites(Protocol):
    @property
    def cause(self) -> str | None: ...


class _LeaderLink(Protocol):
    @property
    def is_lost(self) -> bool: ...


class _DataCheck(Protocol):
    @property
    def agreed(self) -> Digest | None: ...
    @property
    def agreement_age_seconds(self) -> float | None: ...
    def unchecked_copies(self) -> dict[str, list[str]]: ...
    def suspect_entries(self) -> range | None: ...


class _Secret(Protocol):
    @property
    def phase(self) -> str | None: ...
    @property
    def awaited(self) -> Sequence[str]: ...
    @property
    def current(self) -> bytes: ...


class _Peers(Protocol):
    @property
    def opened_count(self) -> int: ...
    @property
    def reconnect_count(self) -> int: ...
    @property
    def dropped_bulk(self) -> int: ...
    @property
    def dropped_control(self) -> int: ...


class _Identity(Protocol):
    @property
    def node_id(self) -> str: ...
    @property
    def cluster_name(self) -> str: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterStatus:
    """The parts of a node, each narrowed to its queries. Used on the loop's thread only."""

    identity: _Identity
    driver: DriverStatus
    membership: _Membership
    catch_up: _CatchUp
    voters: _Voters
    stalled_writes: _StalledWrites
    leader_link: _LeaderLink
    data_check: _DataCheck
    view: Callable[[], ClusterView | None]
    # How far caches must shrink for each of the other voters.
    cache_shares: Callable[[], list[float]]
    silent_members: Callable[[], list[str]]
    # Cause and remedy, if the members know this node with another directory.
    emptied: Callable[[], str | None]
    # See `forming_fields`.
    forming: Callable[[], list[tuple[str, object]]]
    secret: _Secret
    peers: _Peers
