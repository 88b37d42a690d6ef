"""Elections: which node may ask for votes, which voter grants one, and when an election is won.

    FOLLOWER --timeout--> PRE_CANDIDATE --majority would vote--> CANDIDATE --majority--> LEADER
       ^                        |                                   |
       +---- leader heard, newer term, rejected by a majority ------+

A PRE_CANDIDATE runs a pre-vote first, without incrementing its term, so that a node that cannot win
does not depose the leader (dissertation 9.6). A candidate's own vote counts only when it is
durable.

A voter rejects a request, without adopting the newer term:

- if it has heard from a leader within the minimum election timeout (leader stickiness, dissertation
  4.2.3). So removed nodes cannot depose a leader, and leases are safe. The time counts from the
  last leader heard, whatever terms were seen since. A leader transfer overrides this rule.
- from a candidate outside its membership, unless the candidate's log is strictly ahead.
  A member that this voter does not know has an entry that the voter lacks: the one that made it a
  member. Dissertation 4.1 requires that it can be elected, or a group could lose its majority in
  the middle of a change. Equal logs contain equal memberships, so a candidate whose log is not
  ahead is no member.

A driver that knows that the leader is down may say so (`report_down`). The follower then stops
rejecting requests and campaigns within a heartbeat interval. For one minimum election timeout it
also retries early, since the first attempt may split the votes, or reach voters that do not know
yet. A wrong report deposes no leader that a majority hears, but it would break a lease.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication._configuration import Configuration, MemberKind
from vaylix_replication._leader import become_leader
from vaylix_replication._quorum import majority_size
from vaylix_replication._status import Role
from vaylix_replication.errors import LeaderHeardError, MembershipRefusedError, SettingsError
from vaylix_replication.messages import PreVote, PreVoteReply, TimeoutNow, Vote, VoteReply

if TYPE_CHECKING:
    from vaylix_replication._state import NodeState


def tick_follower(state: NodeState) -> None:
    """Let one tick pass on a node that does not lead."""
    state.contact_elapsed += 1
    state.election_elapsed += 1
    if state.election_elapsed < state.election_timeout:
        return
    if may_campaign(state):
        _start_pre_vote(state)
    else:
        state.reset_election_timer()


def campaign(state: NodeState) -> None:
    """Start an election now, at the request of an operator. The voters decide as always."""
    if state.leading is not None:
        return
    if not may_campaign(state):
        raise MembershipRefusedError("this node is not a voter that is eligible to lead")
    if is_sticky(state):
        raise LeaderHeardError("a leader was active within the minimum election timeout")
    _start_pre_vote(state)


def campaign_alone(state: NodeState) -> None:
    """Start an election now if this node is the only voter, and knows no leader."""
    if state.settings.allows_leases:
        # A leader that is removing itself may hold a lease that this node has confirmed.
        raise SettingsError("campaign_alone would break leases; it needs allows_leases=False")
    is_waiting = state.role is Role.FOLLOWER and state.leader_id is None
    if is_waiting and state.voters == (state.node_id,) and may_campaign(state):
        _start_pre_vote(state)


def report_down(state: NodeState, node_id: str | None) -> None:
    """Follower: forget a leader that is down, and campaign soon."""
    if state.settings.allows_leases:
        raise SettingsError("report_down would break leases; it needs allows_leases=False")
    if state.leading is not None or node_id != state.leader_id:
        return
    state.become_follower(state.term, None)
    state.end_stickiness()
    state.failover_end_tick = state.tick + state.settings.election_ticks_min
    state.election_timeout = state.draw(1, state.failover_ticks)


def may_campaign(state: NodeState) -> bool:
    """Return whether this node may lead: it is a voter and supports every version in its log.

    A voter whose removal is not committed yet still campaigns, although its own vote no longer
    counts. It may be the only one with the entry of its removal, and then no other node can be
    elected: of two voters, the remaining one lacks the entry and needs the vote of the leaving one,
    whose log is longer (dissertation 4.2.2).

    A node that has joined under the name of a removed one finds that voter in the log while it
    catches up. It has none of that voter's votes and acknowledgements, so it must not campaign as
    that voter.
    """
    if state.abstains or state.semantics_barrier is not None:
        return False
    if _votes_in(state, state.configuration):
        return True
    settled = state.configurations.at(state.commit)
    return state.configurations.latest_index > state.commit and _votes_in(state, settled)


def _votes_in(state: NodeState, configuration: Configuration) -> bool:
    own = configuration.find(state.node_id)
    if own is None or own.kind is not MemberKind.VOTER:
        return False
    return state.settings.identity in ("", own.identity)


def is_sticky(state: NodeState) -> bool:
    """Return whether this node has heard from a leader too recently to elect another."""
    return state.leading is not None or state.contact_elapsed <= state.settings.election_ticks_min


def is_up_to_date(state: NodeState, message: PreVote | Vote) -> bool:
    """Return whether the candidate's log is at least as up-to-date as ours (dissertation 3.6.1)."""
    log = state.log
    return (message.last_term, message.last_index) >= (log.last_term, log.last_index)


def has_free_vote(state: NodeState, message: Vote) -> bool:
    """Return whether this node has not voted in this term, or has voted for this candidate."""
    return state.vote is None or state.vote == message.sender


def _is_unknown(state: NodeState, message: PreVote | Vote) -> bool:
    log = state.log
    ahead = (message.last_term, message.last_index) > (log.last_term, log.last_index)
    return not ahead and state.is_non_member(message.sender)


# -- Candidate ----------------------------------------------------------------------------------


def _start_pre_vote(state: NodeState) -> None:
    state.become_follower(state.term, None)
    state.role = Role.PRE_CANDIDATE
    state.votes[state.node_id] = True
    for voter in state.voters:
        if voter != state.node_id:
            message = PreVote(
                cluster_id=state.cluster_id,
                sender=state.node_id,
                term=state.term + 1,
                last_index=state.log.last_index,
                last_term=state.log.last_term,
            )
            state.send(voter, message)
    _count(state)


def _start_election(state: NodeState, *, forced: bool) -> None:
    """Ask for votes in a new term.

    The requests wait for the disk like this node's own vote. They name the end of this log, and
    voters rely on it: if the log were shorter after a crash, votes given for the longer one would
    still arrive and elect a leader that lacks committed entries.
    """
    state.become_follower(state.term + 1, None)
    state.role = Role.CANDIDATE
    state.vote = state.node_id
    for voter in state.voters:
        if voter != state.node_id:
            message = Vote(
                cluster_id=state.cluster_id,
                sender=state.node_id,
                term=state.term,
                last_index=state.log.last_index,
                last_term=state.log.last_term,
                forced=forced,
            )
            state.send_after_write(voter, message)


def count_own_vote(state: NodeState) -> None:
    """Count this node's own vote once it is durable."""
    if state.role is not Role.CANDIDATE or state.node_id in state.votes:
        return
    if (state.writes.durable_term, state.writes.durable_vote) == (state.term, state.node_id):
        state.votes[state.node_id] = True
        _count(state)


def on_pre_vote_reply(state: NodeState, message: PreVoteReply) -> None:
    """Pre-candidate: count the reply, if it belongs to the current pre-vote."""
    if message.granted and message.term != state.term + 1:
        return
    state.votes[message.sender] = message.granted
    _count(state)


def on_vote_reply(state: NodeState, message: VoteReply) -> None:
    """Candidate: count the vote, and adopt the latest time of the voters.

    A read is answered as of a time that a majority has heard, and one of that majority is among the
    voters. So a new leader never begins before an answered read, which leaves no entry in the log.
    """
    if message.granted:
        state.time_ms = max(state.time_ms, message.time_ms)
    state.votes[message.sender] = message.granted
    _count(state)


def on_timeout_now(state: NodeState, message: TimeoutNow) -> None:
    """Follower: accept a leader transfer and campaign immediately, without a pre-vote."""
    if message.sender == state.leader_id and may_campaign(state):
        _start_election(state, forced=True)


def _count(state: NodeState) -> None:
    """Decide the election if enough votes are known."""
    granted = sum(state.votes.get(voter) is True for voter in state.voters)
    rejected = sum(state.votes.get(voter) is False for voter in state.voters)
    if granted >= majority_size(len(state.voters)):
        if state.role is Role.PRE_CANDIDATE:
            _start_election(state, forced=False)
        elif state.node_id in state.votes:
            become_leader(state)
    elif rejected >= majority_size(len(state.voters)):
        state.become_follower(state.term, None)


# -- Voter --------------------------------------------------------------------------------------


def on_pre_vote(state: NodeState, message: PreVote) -> None:
    """Any role: report whether this node would vote for the sender. Changes nothing."""
    granted = (
        message.term >= state.term
        and not is_sticky(state)
        and not _is_unknown(state, message)
        and is_up_to_date(state, message)
    )
    reply = PreVoteReply(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=message.term if granted else state.term,
        granted=granted,
    )
    state.send(message.sender, reply)


def admits_vote(state: NodeState, message: Vote) -> bool:
    """Return whether a request is considered. If not, its term is ignored, too."""
    if is_sticky(state) and not message.forced:
        return False
    return not _is_unknown(state, message)


def reject_vote(state: NodeState, message: Vote) -> None:
    """Reject the request, and report this node's term."""
    state.send(message.sender, _vote_reply(state, granted=False))


def on_vote(state: NodeState, message: Vote) -> None:
    """Any role, in the term of the candidate: grant the one vote of the term, or reject."""
    eligible = has_free_vote(state, message) and is_up_to_date(state, message)
    if not (eligible and admits_vote(state, message)):
        reject_vote(state, message)
        return
    if state.role is not Role.FOLLOWER:
        state.become_follower(state.term, None)
    state.vote = message.sender
    state.election_elapsed = 0
    state.send_after_write(message.sender, _vote_reply(state, granted=True))


def _vote_reply(state: NodeState, *, granted: bool) -> VoteReply:
    return VoteReply(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        granted=granted,
        time_ms=state.time_ms,
    )
