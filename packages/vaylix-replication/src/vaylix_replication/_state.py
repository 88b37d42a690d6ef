"""The state of a node, and the operations that all parts of the algorithm share.

The rules are functions over this state, in modules of their own: `_elections`, `_follower`,
`_leader`, `_sending`, `_read_index`, `_conf_change`, `_output`. `_dispatch` calls the handlers.

Why a message may have to wait
------------------------------

A node may lose in a crash everything that it has not confirmed to other nodes. These messages
confirm something: a granted vote, an accepted append, and a request for votes, which names the
end of the log. Each of them waits until that is durable. Other messages confirm only the term, so
they wait only while the term is not durable. The term of a leader always is, because its own vote
in that term was; so its appends and heartbeats never wait.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import msgspec

from vaylix_replication._batch import CONTROL_KINDS, Batch, BatchKind
from vaylix_replication._compiling import mypyc_attr
from vaylix_replication._configuration import Configuration, MemberKind
from vaylix_replication._history import History
from vaylix_replication._log import RaftLog
from vaylix_replication._status import FOLLOWER, LEADER, Role
from vaylix_replication._writes import Writes
from vaylix_replication.errors import CorruptionError, UnknownSemanticsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication._batch_rules import BatchFields
    from vaylix_replication._progress import Progress
    from vaylix_replication._ready import Outgoing, ReadState, SnapshotChunk
    from vaylix_replication._settings import Restored, Settings
    from vaylix_replication.messages import Message
    from vaylix_replication.ports import LogReader, SnapshotMeta, SnapshotReader


# Leaves enough ids for all read index requests until the next restart.
_FIRST_REQUEST_ID_MAX = 2**62

# Values of the driver, which the core only returns or compares. Compiled code checks types, and
# `int` would refuse what the sources accept.
Context: TypeAlias = Any
Instant: TypeAlias = int | float


@mypyc_attr(serializable=True)
class WaitingRead:
    """A read that waits for a round."""

    __slots__ = ("context", "requester")

    def __init__(self, requester: str | None, context: Context) -> None:
        # None for a read of this node; otherwise the follower, and `context` is its request id.
        self.requester = requester
        self.context = context


class RemoteRead(NamedTuple):
    """A read for which a follower has sent a read index request."""

    context: Context
    sent_tick: int


@mypyc_attr(serializable=True)
class ReadRound:
    """Reads that are answered by one confirmation of leadership."""

    __slots__ = ("index", "number", "reads", "time_ms")

    def __init__(self, number: int, index: int, time_ms: int, reads: list[WaitingRead]) -> None:
        self.number = number
        self.index = index
        self.time_ms = time_ms
        self.reads = reads


class LeaseOffer(NamedTuple):
    """The lease and the time that a confirmed round gives."""

    number: int
    deadline: Instant
    time_ms: int


@mypyc_attr(serializable=True)
class LeaderState:
    """State that exists only while leading.

    Invariants: `peers` holds every member but this node. `round` grows with every heartbeat and
    every group of reads. `lease_end` is void once `lease_forfeited` is set, which holds to the end
    of the term.
    """

    def __init__(self, own_term_index: int) -> None:
        # The no-op of this term; nothing is committed or read before it is.
        self.own_term_index = own_term_index
        self.peers: dict[str, Progress] = {}
        self.heartbeat_elapsed = 0
        # Whether something was appended that the peers have not been sent yet.
        self.appends_due = False
        # (last index, cost) of each batch that this leader has proposed and not committed.
        self.backlog: deque[tuple[int, int]] = deque()
        self.backlog_bytes = 0
        self.round = 0
        # A round that a majority has acknowledged; the newest one while reads are pending.
        self.confirmed_round = 0
        self.reads_waiting: list[WaitingRead] = []
        self.reads_waiting_count = 0
        self.rounds: deque[ReadRound] = deque()
        # The latest time that a majority knows, so that no successor begins before it.
        self.confirmed_time_ms = 0
        # Leases that unconfirmed rounds would give.
        self.lease_offers: deque[LeaseOffer] = deque()
        self.lease_end: Instant | None = None
        self.lease_forfeited = False
        self.transferee: str | None = None
        self.transfer_elapsed = 0


@mypyc_attr(serializable=True)
class NodeState:
    """The state of one node.

    Invariants: `applied <= handed_out <= commit <= log.last_index`, and `handed_out` does not pass
    the durable log: the applied state is never ahead of the local disk. `leading` is set exactly
    while the role is LEADER. `vote` is the vote of `term`.
    """

    __slots__ = (
        "abstains",
        "applied",
        "chunks",
        "cluster_id",
        "commit",
        "configurations",
        "confirmed_reads",
        "contact_elapsed",
        "draw",
        "dropped_reads",
        "election_elapsed",
        "election_timeout",
        "failover_end_tick",
        "handed_out",
        "incoming",
        "incoming_bytes",
        "incoming_term",
        "installing",
        "is_applying",
        "joining",
        "known_commit",
        "leader_commit",
        "leader_id",
        "leading",
        "log",
        "lost_index",
        "member_ids",
        "messages",
        "messages_after_write",
        "next_request_id",
        "node_id",
        "queue_ticks",
        "remote_reads",
        "role",
        "semantics",
        "settings",
        "snapshots",
        "term",
        "tick",
        "time_ms",
        "vote",
        "voters",
        "votes",
        "writes",
    )

    def __init__(
        self,
        settings: Settings,
        restored: Restored,
        reader: LogReader,
        snapshots: SnapshotReader,
        draw: Callable[[int, int], int],
    ) -> None:
        settings.validate()
        snapshot, hard_state = restored.snapshot, restored.hard_state
        # A node can stop before an unsupported version in its log, but not in its snapshot.
        if snapshot.semantics_version > settings.semantics_version_max:
            raise UnknownSemanticsError(
                f"the snapshot at index {snapshot.index} has state machine version "
                f"{snapshot.semantics_version}, this node supports {settings.semantics_version_max}"
            )
        self.settings = settings
        # How long data may wait in the buffers of a link; see `_inflight`.
        self.queue_ticks = max(2, settings.election_ticks_min // 3)
        self.snapshots = snapshots
        self.draw = draw
        self.cluster_id = settings.cluster_id
        self.node_id = settings.node_id
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.log = RaftLog(reader, snapshot, settings.window_bytes_max)
        self.configurations = History(snapshot.index, snapshot.configuration)
        self.semantics = History(snapshot.index, snapshot.semantics_version)
        self.voters: tuple[str, ...] = ()
        self.member_ids: frozenset[str] = frozenset()
        self.joining: frozenset[str] = frozenset()
        for batch in self.log.load():
            self.apply_control_batch(batch)
        self.refresh_configuration()
        self.writes = Writes(hard_state.term, hard_state.vote)
        self.handed_out = self.applied = max(snapshot.index, restored.applied)
        self.commit = max(self.applied, hard_state.commit)
        if self.commit > self.log.last_index or self.term < self.log.last_term:
            raise CorruptionError("the log is inconsistent with the stored term and commit index")
        self.role: Role = FOLLOWER
        self.leader_id: str | None = None
        self.leading: LeaderState | None = None
        self.votes: dict[str, bool] = {}
        self.tick = 0
        # Only for reports; see `Status`.
        self.leader_commit = 0
        # Index and term of the last entry that the driver has reported as committed.
        self.known_commit = (0, 0)
        self.lost_index = 0
        # Set by the driver; see `RaftNode.abstain` and `RaftNode.pause_applying`.
        self.abstains = False
        self.is_applying = True
        # Ticks since the last message from a leader. A restarted node may have just acknowledged a
        # heartbeat that confirmed a lease, so it begins as if it had heard one now.
        self.contact_elapsed = 0
        if not settings.allows_leases and not self.term:
            self.end_stickiness()
        # Election timeouts are short before this tick; see `_elections.report_down`.
        self.failover_end_tick = 0
        self.election_elapsed = 0
        self.election_timeout = 0
        self.reset_election_timer()
        # The latest time of any leader. No read or write has an earlier one.
        self.time_ms = self.log.time_ms_at(self.log.last_index)
        self.incoming: SnapshotMeta | None = None
        self.incoming_bytes = 0
        # The term of the leader that has last sent a part of it.
        self.incoming_term = 0
        # A snapshot that has replaced the log here and is to be installed by the next write.
        self.installing: SnapshotMeta | None = None
        self.chunks: list[SnapshotChunk] = []
        self.messages: list[Outgoing] = []
        self.messages_after_write: list[Outgoing] = []
        # A follower's pending read index requests, oldest first, by request id. The first id is
        # random, so that a reply from before a restart matches none.
        self.remote_reads: dict[int, RemoteRead] = {}
        self.next_request_id = draw(0, _FIRST_REQUEST_ID_MAX)
        # Confirmed reads whose index may not be applied yet, by ascending index per leader.
        self.confirmed_reads: list[ReadState] = []
        self.dropped_reads: list[Context] = []

    def check_invariants(self) -> None:
        """Assert what holds between any two calls."""
        log, handed_out = self.log, self.handed_out
        assert self.applied <= handed_out <= self.commit <= log.last_index
        # Everything handed out is on disk, or is a snapshot that is being written.
        assert handed_out <= log.durable_index or log.durable_index == 0
        assert log.last_term <= self.term
        assert (self.leading is None) is not (self.role is LEADER)

    # -- Sending ------------------------------------------------------------------------------

    def send(self, recipient: str, message: Message) -> None:
        """Send a message that confirms nothing but the term."""
        if self.writes.durable_term == self.term:
            self.messages.append((recipient, message))
        else:
            self.messages_after_write.append((recipient, message))

    def send_after_write(self, recipient: str, message: Message) -> None:
        """Send a message that confirms the log or the vote, when they are durable."""
        self.messages_after_write.append((recipient, message))

    # -- Roles and terms ----------------------------------------------------------------------

    def become_follower(self, term: int, leader_id: str | None) -> None:
        """Become a follower in `term`, which is not older than the current one."""
        assert term >= self.term
        if self.leading is not None:
            # A former leader has acknowledged no heartbeat, so no lease depends on it, and it may
            # vote immediately. Its own lease ended with its leadership.
            self.end_stickiness()
        if leader_id is not None:
            self.failover_end_tick = 0
        if term > self.term:
            self.term = term
            self.vote = None
        if leader_id != self.leader_id or self.leading is not None:
            self.drop_reads()
        self.role = FOLLOWER
        self.leading = None
        self.leader_id = leader_id
        self.votes.clear()
        self.reset_election_timer()

    def record_leader_contact(self) -> None:
        """Record contact with the leader of the current term."""
        self.contact_elapsed = 0
        self.election_elapsed = 0

    def end_stickiness(self) -> None:
        """Consider requests for votes from now on, until a leader is heard."""
        self.contact_elapsed = self.settings.election_ticks_min + 1

    @property
    def failover_ticks(self) -> int:
        """The longest delay before a node campaigns whose leader is down; at least two values."""
        return max(2, self.settings.heartbeat_ticks)

    def reset_election_timer(self) -> None:
        """Draw a new timeout: above the minimum, within which voters refuse, up to the maximum."""
        self.election_elapsed = 0
        settings = self.settings
        if self.tick < self.failover_end_tick:
            self.election_timeout = self.draw(self.failover_ticks + 1, 2 * self.failover_ticks)
            return
        self.election_timeout = self.draw(
            settings.election_ticks_min + 1, settings.election_ticks_max
        )

    def drop_reads(self) -> None:
        """Drop every read that is not confirmed yet."""
        if self.leading is not None:
            leading = self.leading
            for read_round in leading.rounds:
                self.drop_local_reads(read_round.reads)
            self.drop_local_reads(leading.reads_waiting)
            leading.rounds.clear()
            leading.reads_waiting = []
            leading.reads_waiting_count = 0
        self.dropped_reads.extend(read.context for read in self.remote_reads.values())
        self.remote_reads.clear()

    def drop_local_reads(self, reads: list[WaitingRead]) -> None:
        """Drop the reads of this node. Followers that asked notice the change of leader."""
        self.dropped_reads.extend(read.context for read in reads if read.requester is None)

    # -- Membership and state machine version -------------------------------------------------

    @property
    def configuration(self) -> Configuration:
        """The membership in force: the latest in the log, committed or not."""
        return self.configurations.latest

    def is_non_member(self, node_id: str) -> bool:
        """Return whether there is a membership and it does not contain this node."""
        return bool(self.member_ids) and node_id not in self.member_ids

    def refresh_configuration(self) -> None:
        """Recompute what is derived from the membership."""
        members = self.configurations.latest.members
        self.voters = tuple(m.node_id for m in members if m.kind is MemberKind.VOTER)
        self.member_ids = frozenset(m.node_id for m in members)
        self.joining = frozenset(m.node_id for m in members if m.kind is MemberKind.JOINING)

    def apply_control_batch(self, batch: BatchFields) -> None:
        """Let a configuration or a state machine version take effect."""
        if batch.kind == BatchKind.CONFIGURATION:
            try:
                configuration = Configuration.decode(bytes(batch.payload))
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                raise CorruptionError(f"entry {batch.first_index}: {error}") from error
            self.configurations.append(batch.first_index, configuration)
        elif batch.kind == BatchKind.SEMANTICS:
            self.semantics.append(batch.first_index, int.from_bytes(batch.payload, "big"))

    @property
    def reported_version(self) -> int:
        """The newest state machine version that this node agrees to."""
        allowed = max(self.settings.semantics_version_hold, self.semantics.latest)
        return min(self.settings.semantics_version_max, allowed)

    @property
    def semantics_barrier(self) -> int | None:
        """The index of the first entry that this node must not apply, if any."""
        for index, version in self.semantics.after(self.applied):
            if version > self.settings.semantics_version_max:
                return index
        return None

    # -- The log ------------------------------------------------------------------------------

    def append(self, batch: Batch) -> None:
        """Append one batch; a membership change takes effect now."""
        self.log.append(batch)
        self.time_ms = max(self.time_ms, batch.timestamp_ms)
        if batch.kind in CONTROL_KINDS:
            self.apply_control_batch(batch)
            self.refresh_configuration()

    def truncate_after(self, index: int) -> None:
        """Truncate conflicting entries, and undo changes of the membership in them."""
        if index < self.commit:
            raise CorruptionError(
                f"the leader of term {self.term} conflicts with this log after index {index}, "
                f"but everything up to {self.commit} is committed"
            )
        self.log.truncate_after(index)
        self.configurations.truncate_after(index)
        self.semantics.truncate_after(index)
        self.refresh_configuration()

    def end_incoming(self) -> None:
        """Forget the snapshot that is being received."""
        self.incoming, self.incoming_bytes = None, 0

    def commit_to(self, index: int) -> None:
        """Move the commit index forward, never back."""
        assert index <= self.log.last_index
        self.commit = max(self.commit, index)
