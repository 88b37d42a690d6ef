"""Settings and restored state of a node.

`RaftNode` defines the terms. A *tick* is one call of `RaftNode.tick`.
"""

import sys
from typing import Self

import msgspec

from vaylix_replication._batch import check_name
from vaylix_replication._configuration import Configuration
from vaylix_replication._limits import CHUNK_BYTES_MAX, SEMANTICS_VERSION_MAX
from vaylix_replication.errors import SettingsError
from vaylix_replication.ports import HardState, SnapshotMeta


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The constants of one node. Times are in ticks, the length of which is the driver's choice.

    `cluster_id` and `node_id` are names of 1 to 255 bytes of UTF-8.

    A follower starts an election if it hears from no leader for a random time between
    `election_ticks_min` and `election_ticks_max`.
    """

    cluster_id: str
    node_id: str
    # The minimum election timeout. A voter that has heard from a leader within this many ticks
    # refuses to elect another. With leases, set at least 10: a lease ends after 0.8 of this time,
    # and the remaining 0.2 must exceed one tick plus the drift between the nodes' clocks.
    election_ticks_min: int = 10
    # A leader that hears from no majority for this long steps down.
    election_ticks_max: int = 20
    # The interval between two heartbeats.
    heartbeat_ticks: int = 1
    # The target size of one append message. A single larger batch is still sent whole.
    append_bytes_max: int = 1024 * 1024
    # How many bytes of batches a leader may have sent to one follower that the follower has not yet
    # acknowledged. On a slow link, the leader lowers this limit by itself.
    inflight_bytes_max: int = 8 * 1024 * 1024
    # How many bytes of batches may be proposed but not committed. A proposal beyond that raises
    # `BacklogFullError` (backpressure), unless all earlier proposals are committed.
    uncommitted_bytes_max: int = 8 * 1024 * 1024
    # How many bytes of batches one `Ready.committed` hands to the driver to be applied.
    apply_bytes_max: int = 4 * 1024 * 1024
    # How many bytes of the newest batches stay in memory after they are durable, so that the leader
    # can send them to slow followers without reading the disk.
    window_bytes_max: int = 16 * 1024 * 1024
    # The size of one chunk of a snapshot, at most 16 MiB.
    chunk_bytes_max: int = 1024 * 1024
    # How many reads of `RaftNode.read_index` may be pending: waiting for the confirmation that the
    # leader still leads, or for entries to be applied. One more raises `ReadBacklogFullError`.
    reads_waiting_max: int = 65_536
    # The newest state machine version that this node supports.
    semantics_version_max: int = 1
    # Tells this node from an earlier one with the same `node_id`; see `Member`. If the
    # configuration lists `node_id` with another identity, this node does not regard itself as that
    # member.
    identity: str = ""
    # Whether the driver may use leases. Must be the same on every node of a group. False enables
    # these shortcuts: The driver may call `RaftNode.report_down` and `RaftNode.campaign_alone`. In
    # a group that has never held an election, nodes vote without first waiting for an election
    # timeout. With up to three voters, the leader confirms another voter's read without a round of
    # heartbeats.
    allows_leases: bool = True
    # How many chunks of a snapshot may be in flight to one follower. The follower's driver should
    # buffer as many while its disk is busy.
    inflight_chunks_max: int = 1
    # The highest state machine version that the node reports to the leader as supported, even if
    # `semantics_version_max` is higher. A leader switches only to a version that all members
    # report, so this holds the group back. If the node's log has already switched to a higher
    # version that the node supports, the node applies and reports that version.
    semantics_version_hold: int = SEMANTICS_VERSION_MAX
    # The driver connects to no node that lacks this version, so a switch to it needs no reports.
    semantics_version_min: int = 1

    def validate(self) -> None:
        """Raise `SettingsError` for invalid settings."""
        check_name(self.cluster_id)
        check_name(self.node_id)
        if not 1 <= self.heartbeat_ticks < self.election_ticks_min:
            raise SettingsError("heartbeat_ticks must be at least 1 and below election_ticks_min")
        if self.election_ticks_max <= self.election_ticks_min:
            raise SettingsError("election_ticks_max must be above election_ticks_min")
        bounds = {
            "append_bytes_max": self.append_bytes_max,
            "inflight_bytes_max": self.inflight_bytes_max,
            "uncommitted_bytes_max": self.uncommitted_bytes_max,
            "apply_bytes_max": self.apply_bytes_max,
            "window_bytes_max": self.window_bytes_max,
            "chunk_bytes_max": self.chunk_bytes_max,
            "inflight_chunks_max": self.inflight_chunks_max,
            "reads_waiting_max": self.reads_waiting_max,
            "semantics_version_max": self.semantics_version_max,
            "semantics_version_hold": self.semantics_version_hold,
        }
        for name, value in bounds.items():
            if value < 1:
                raise SettingsError(f"{name} must be at least 1")
        if self.chunk_bytes_max > CHUNK_BYTES_MAX:
            raise SettingsError(f"chunk_bytes_max must be at most {CHUNK_BYTES_MAX}")
        if self.semantics_version_max > SEMANTICS_VERSION_MAX:
            raise SettingsError(f"semantics_version_max must be at most {SEMANTICS_VERSION_MAX}")


def with_exact_types(settings: Settings) -> Settings:
    """Return valid settings with the annotated types, which compiled code insists on.

    A bound such as 1e6 is rounded down, and an infinite one becomes the largest integer.
    """
    settings.validate()
    exact: dict[str, object] = {}
    for name in settings.__struct_fields__:
        if not isinstance(getattr(settings, name), int | str | None):
            exact[name] = int(min(sys.maxsize, getattr(settings, name)))
    exact["allows_leases"] = bool(settings.allows_leases)
    return msgspec.structs.replace(settings, **exact)


class Restored(msgspec.Struct, frozen=True, kw_only=True):
    """What a node finds on its disk when it starts, besides the log itself.

    At a first start, `hard_state` has its default, and `snapshot` has index 0 and lists the initial
    members; see `first_start`. A node that will join a running group starts without members.

    Set `applied` if the application's state already includes entries after `snapshot`. It is the
    index of the last of them, which must end a batch. The log must still hold those entries, for
    followers that lack them.
    """

    hard_state: HardState = HardState()
    snapshot: SnapshotMeta = SnapshotMeta()
    applied: int = 0

    @classmethod
    def first_start(cls, configuration: Configuration) -> Self:
        """Return the bootstrap state of a node that has never run, with these initial members."""
        return cls(snapshot=SnapshotMeta(configuration=configuration))
