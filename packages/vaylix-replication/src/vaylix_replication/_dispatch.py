"""The table of message handlers.

The term of a message is compared with that of the node first (`_admit`). Then the handler for its
kind and the current role is called. Messages without a handler are ignored: they are replies to
stale requests.
"""

from collections.abc import Callable
from typing import Any, Final

from vaylix_replication import _elections, _follower, _leader, _read_index
from vaylix_replication._state import NodeState
from vaylix_replication._status import Role
from vaylix_replication.errors import ForeignMessageError
from vaylix_replication.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    TimeoutNow,
    Vote,
    VoteReply,
)

# Each handler takes the state and a message of its own kind. The type of a dict cannot express that
# the kind depends on the key.
Handler = Callable[[NodeState, Any], None]

_ANY_ROLE: dict[type, Handler] = {
    PreVote: _elections.on_pre_vote,
    Vote: _elections.on_vote,
    ReadIndex: _read_index.on_read_index,
}
_FROM_LEADER: dict[type, Handler] = {
    Append: _follower.on_append,
    Heartbeat: _follower.on_heartbeat,
    InstallSnapshot: _follower.on_install_snapshot,
}
_HANDLERS: Final[dict[Role, dict[type, Handler]]] = {
    Role.FOLLOWER: {
        **_ANY_ROLE,
        **_FROM_LEADER,
        TimeoutNow: _elections.on_timeout_now,
        ReadIndexReply: _read_index.on_read_index_reply,
    },
    Role.PRE_CANDIDATE: {
        **_ANY_ROLE,
        **_FROM_LEADER,
        PreVoteReply: _elections.on_pre_vote_reply,
    },
    Role.CANDIDATE: {**_ANY_ROLE, **_FROM_LEADER, VoteReply: _elections.on_vote_reply},
    Role.LEADER: {
        **_ANY_ROLE,
        **dict.fromkeys(_FROM_LEADER, _follower.on_second_leader),
        AppendReply: _leader.on_append_reply,
        HeartbeatReply: _leader.on_heartbeat_reply,
        InstallSnapshotReply: _leader.on_install_snapshot_reply,
    },
}


def step(state: NodeState, message: Message) -> None:
    """Handle a message from a peer."""
    if message.cluster_id != state.cluster_id:
        raise ForeignMessageError(f"a message for the cluster {message.cluster_id!r}")
    if message.sender == state.node_id:
        raise ForeignMessageError(f"a message that claims to come from {state.node_id!r}")
    if message.term != state.term and not _admit(state, message):
        return
    handler = _HANDLERS[state.role].get(type(message))
    if handler is not None:
        handler(state, message)


def _admit(state: NodeState, message: Message) -> bool:
    """Compare the terms, and report whether the message is to be handled.

    A newer term is adopted, except from pre-votes, from requests for votes that are not considered,
    and from nodes that the membership does not contain. Appends and snapshots of an unknown leader
    count, because they may bring the membership that contains it.
    """
    kind = type(message)
    if message.term < state.term:
        _reply_to_stale(state, message)
        return False
    if kind is PreVote or (isinstance(message, PreVoteReply) and message.granted):
        return True
    if isinstance(message, Vote):
        if not _elections.admits_vote(state, message):
            _elections.reject_vote(state, message)
            return False
    elif kind is not Append and kind is not InstallSnapshot and state.is_non_member(message.sender):
        return False
    state.become_follower(message.term, message.sender if kind in _FROM_LEADER else None)
    return True


def _reply_to_stale(state: NodeState, message: Message) -> None:
    """Tell a sender of an older term about the newer one, if it expects a reply."""
    if isinstance(message, Append | Heartbeat | InstallSnapshot):
        _follower.reply_to_stale_leader(state, message)
    elif isinstance(message, PreVote):
        _elections.on_pre_vote(state, message)
    elif isinstance(message, Vote):
        _elections.reject_vote(state, message)
