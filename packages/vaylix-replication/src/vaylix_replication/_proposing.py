"""How the leader appends to its own log, and when its entries are committed.

A leader never truncates or overwrites anything in its own log (Leader Append-Only). It commits an
entry of its own term when it is durable on a majority of the voters, this node included. Earlier
entries are committed with it, never by counting replicas: an entry of an older term on a majority
of the voters can still be replaced (dissertation 3.6.2).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication._batch import CONTROL_KINDS, Batch
from vaylix_replication._batch_rules import batch_cost_bytes, find_fault, last_index_of
from vaylix_replication._quorum import majority_reached
from vaylix_replication.errors import (
    BacklogFullError,
    NotLeaderError,
    ProposalMismatchError,
    TransferInProgressError,
    UnreadableBatchError,
)

if TYPE_CHECKING:
    from vaylix_replication._state import LeaderState, NodeState


def require_leadership(state: NodeState) -> LeaderState:
    """Return the state of the leader. Raises a `RefusedError` if nothing can be proposed here."""
    if state.leading is None:
        raise NotLeaderError(state.leader_id)
    if state.leading.transferee is not None:
        raise TransferInProgressError(
            f"leadership is being transferred to {state.leading.transferee}"
        )
    return state.leading


def propose(state: NodeState, batch: Batch) -> None:
    """Append a batch of the application, which must be made for exactly this index and term."""
    leading = require_leadership(state)
    if batch.first_index != state.log.last_index + 1 or batch.term != state.term:
        raise ProposalMismatchError(
            f"the batch is for index {batch.first_index} in term {batch.term}, the next is for "
            f"index {state.log.last_index + 1} in term {state.term}"
        )
    # An application may log its own no-op, to advance the time.
    if batch.kind in CONTROL_KINDS:
        raise ProposalMismatchError(f"batches of kind {batch.kind} are made by the core itself")
    if batch.timestamp_ms < state.time_ms:
        raise ProposalMismatchError(
            f"the batch timestamp {batch.timestamp_ms} is before the log time {state.time_ms}"
        )
    fault = find_fault(batch)
    if fault is not None:
        raise UnreadableBatchError(f"peers could not decode the batch: {fault}")
    free_bytes = state.settings.uncommitted_bytes_max - leading.backlog_bytes
    if leading.backlog and batch_cost_bytes(batch) > free_bytes:
        raise BacklogFullError(f"{leading.backlog_bytes} bytes are not committed yet")
    append_own(state, leading, batch)


def append_own(state: NodeState, leading: LeaderState, batch: Batch) -> None:
    """Append a batch of this leader. The next Ready writes it and sends it to the peers."""
    cost = batch_cost_bytes(batch)
    leading.backlog.append((last_index_of(batch), cost))
    leading.backlog_bytes += cost
    leading.appends_due = True
    state.append(batch)


def advance_commit(state: NodeState, leading: LeaderState) -> bool:
    """Commit what is durable on a majority of the voters; return whether the index advanced."""
    index = majority_reached(
        [
            state.log.durable_index if voter == state.node_id else leading.peers[voter].match
            for voter in state.voters
        ]
    )
    if index <= state.commit or not may_commit(state, index):
        return False
    state.commit_to(index)
    while leading.backlog and leading.backlog[0][0] <= index:
        leading.backlog_bytes -= leading.backlog.popleft()[1]
    return True


def may_commit(state: NodeState, index: int) -> bool:
    """Return whether counting replicas is enough to commit the entry at `index`."""
    return state.log.term_at(index) == state.term
