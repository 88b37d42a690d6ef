"""Linearizable reads without a log entry: read index (dissertation 6.4) and leader lease.

A read may be answered when the state is applied up to the commit index at its arrival, and it is
certain that no newer leader existed then. This is proved by a majority that acknowledges a
heartbeat *round* begun after the arrival:

    read_index -> waiting --next Ready--> round n --majority answered n or later--> confirmed
                                                         --index applied--> Ready.reads

All reads that wait when a Ready is made share one round. A leader that has not committed an entry
of its own term does not know the commit index yet, so its reads wait for that first.

A follower sends a read index request to its leader. The reply may arrive after the follower was
restarted in the same term, and would then confirm a read that began after the round. So each
request has an id that this node has never used before, not even before a restart.

A read is answered as of a time, which decides what has expired. The round has carried that time to
a majority, and votes carry it to the next leader, so what a client saw expire stays expired. The
leader's own `time_ms` is not sufficient, because no other node may know it yet. Nor is the time
later than that of the first batch that is not committed, which may renew a key as of its own time.

A request needs no round if its sender and the leader are a majority, as two of three voters are.
Both were in this term after the read began, so no newer leader existed then. The reply carries the
time to the follower, which ignores it after a vote in a newer term. But the leader does not learn
whether that time has arrived, and a read under a lease would need to know; so with leases every
request waits for a round.

The lease
---------

The driver passes with each tick the time at which the lease ends if a majority acknowledges the
heartbeats of this tick: their sending time plus 0.8 of the minimum election timeout. Each member of
that majority rejects every vote request for the whole minimum timeout after the heartbeat, whatever
messages come in between, and so does a restarted one after its start. So no leader can be elected
before the lease ends. Two events invalidate that argument, and each ends the lease:

- A leader transfer overrides that rule, and its TimeoutNow may arrive at any later time.
  So a leader that has sent one gives no lease for the rest of its term.
- After a membership change, a new majority need not share a voter with the old acknowledgements.
"""

from __future__ import annotations

from vaylix_replication._quorum import majority_reached, majority_size
from vaylix_replication._ready import ReadState
from vaylix_replication._sending import broadcast_heartbeats
from vaylix_replication._state import (
    Context,
    Instant,
    LeaderState,
    LeaseOffer,
    NodeState,
    ReadRound,
    RemoteRead,
    WaitingRead,
)
from vaylix_replication.errors import NotLeaderError, ReadBacklogFullError
from vaylix_replication.messages import ReadIndex, ReadIndexReply


def read_index(state: NodeState, context: Context) -> None:
    """Queue a read on the leader; a follower asks its leader."""
    if is_full(state):
        raise ReadBacklogFullError("too many reads are pending")
    if state.leading is not None:
        _queue(state.leading, WaitingRead(None, context))
        return
    if state.leader_id is None:
        raise NotLeaderError(None)
    request_id = state.next_request_id
    state.next_request_id += 1
    state.remote_reads[request_id] = RemoteRead(context, state.tick)
    message = ReadIndex(
        cluster_id=state.cluster_id, sender=state.node_id, term=state.term, question=request_id
    )
    state.send(state.leader_id, message)


def is_full(state: NodeState) -> bool:
    """Return whether the pending reads, waiting for a round or for apply, are at their limit."""
    waiting = len(state.remote_reads) + len(state.confirmed_reads)
    if state.leading is not None:
        waiting += state.leading.reads_waiting_count
    return waiting >= state.settings.reads_waiting_max


def drop_overdue_reads(state: NodeState) -> None:
    """Drop read index requests that have timed out: the request or its reply was lost."""
    oldest = state.tick - state.settings.election_ticks_max
    overdue = [
        request_id for request_id, read in state.remote_reads.items() if read.sent_tick < oldest
    ]
    state.dropped_reads.extend(state.remote_reads.pop(key).context for key in overdue)


def on_read_index(state: NodeState, message: ReadIndex) -> None:
    """Leader: grant or queue the read of a follower. Other roles, and a full leader, reject it."""
    leading = state.leading
    if leading is None or is_full(state):
        _reply(state, message.sender, message.question, None)
    elif _is_confirmed_by(state, leading, message.sender):
        granted = ReadRound(leading.round, state.commit, _read_time_ms(state), [])
        _reply(state, message.sender, message.question, granted)
    else:
        _queue(leading, WaitingRead(message.sender, message.question))


def _is_confirmed_by(state: NodeState, leading: LeaderState, follower: str) -> bool:
    """Return whether the request of this follower needs no round."""
    voters = state.voters
    return (
        not state.settings.allows_leases
        and state.commit >= leading.own_term_index
        and (state.node_id in voters) + (follower in voters) >= majority_size(len(voters))
    )


def on_read_index_reply(state: NodeState, message: ReadIndexReply) -> None:
    """Follower: handle the leader's reply to a read index request."""
    read = state.remote_reads.pop(message.question, None)
    if read is None:
        return
    if not message.granted:
        state.dropped_reads.append(read.context)
        return
    state.time_ms = max(state.time_ms, message.time_ms)
    state.confirmed_reads.append(ReadState(read.context, message.index, message.time_ms))


def may_begin_round(state: NodeState, leading: LeaderState) -> bool:
    """Return whether reads are waiting and an entry of this term is committed."""
    return bool(leading.reads_waiting) and state.commit >= leading.own_term_index


def begin_round(state: NodeState, leading: LeaderState) -> None:
    """Give all waiting reads one round, if the commit index is known."""
    if not may_begin_round(state, leading):
        return
    broadcast_heartbeats(state, leading, for_reads=True)
    reads = leading.reads_waiting
    leading.reads_waiting = []
    leading.rounds.append(ReadRound(leading.round, state.commit, _read_time_ms(state), reads))
    if len(state.voters) == 1:
        confirm_rounds(state, leading)


def _read_time_ms(state: NodeState) -> int:
    """Return the latest time that no batch which is still to be committed precedes."""
    if state.commit == state.log.last_index:
        return state.time_ms
    return min(state.time_ms, state.log.time_ms_at(state.commit + 1))


def confirm_rounds(state: NodeState, leading: LeaderState) -> None:
    """Answer the reads, and extend the lease, of every round acknowledged by a majority."""
    if not leading.rounds and not leading.lease_offers:
        return
    leading.confirmed_round = confirmed = majority_reached(
        [
            leading.round if voter == state.node_id else leading.peers[voter].confirmed_round
            for voter in state.voters
        ]
    )
    while leading.rounds and leading.rounds[0].number <= confirmed:
        _release(state, leading, leading.rounds.popleft())
    while leading.lease_offers and leading.lease_offers[0].number <= confirmed:
        offer = leading.lease_offers.popleft()
        leading.lease_end = offer.deadline
        leading.confirmed_time_ms = max(leading.confirmed_time_ms, offer.time_ms)


def offer_lease(state: NodeState, leading: LeaderState, deadline: Instant) -> None:
    """Record the lease that becomes valid when a majority acknowledges the current round."""
    if not leading.lease_forfeited:
        leading.lease_offers.append(LeaseOffer(leading.round, deadline, _read_time_ms(state)))


def lease_index(state: NodeState, now: Instant) -> int | None:
    """Return the index that a read at `now` must have applied, None without a lease."""
    leading = state.leading
    if leading is None or leading.lease_end is None or leading.lease_forfeited:
        return None
    if now >= leading.lease_end or state.commit < leading.own_term_index:
        return None
    return state.commit


def pop_applied_reads(state: NodeState) -> list[ReadState]:
    """Return the confirmed reads whose index is applied."""
    applied: list[ReadState] = []
    later: list[ReadState] = []
    for read in state.confirmed_reads:
        (applied if read.index <= state.applied else later).append(read)
    state.confirmed_reads = later
    return applied


def _queue(leading: LeaderState, read: WaitingRead) -> None:
    leading.reads_waiting.append(read)
    leading.reads_waiting_count += 1


def _release(state: NodeState, leading: LeaderState, read_round: ReadRound) -> None:
    leading.reads_waiting_count -= len(read_round.reads)
    leading.confirmed_time_ms = max(leading.confirmed_time_ms, read_round.time_ms)
    for read in read_round.reads:
        if read.requester is None:
            state.confirmed_reads.append(
                ReadState(read.context, read_round.index, read_round.time_ms)
            )
        else:
            _reply(state, read.requester, read.context, read_round)


def _reply(state: NodeState, recipient: str, request_id: int, granted: ReadRound | None) -> None:
    message = ReadIndexReply(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        question=request_id,
        granted=granted is not None,
        index=granted.index if granted is not None else 0,
        time_ms=granted.time_ms if granted is not None else 0,
    )
    state.send(recipient, message)
