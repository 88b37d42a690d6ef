"""The follower: how it accepts the leader's entries, commit index and snapshots.

Each of these rules protects acknowledged entries:

- Only a conflict truncates the log: an entry of another term at the same index. A short, late or
  repeated append truncates nothing.
- Nothing is truncated at or below the commit index. A leader that asks for it indicates corruption.
- The commit index follows the leader only up to the last entry that this message has verified.
- An acceptance names the last verified entry, not the end of the log, and waits until that entry
  is durable.
- A heartbeat that names an acknowledged entry which is missing here is rejected like an append, so
  that an idle leader, too, learns of a disk that was rolled back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication._batch_rules import last_index_of
from vaylix_replication._history import History
from vaylix_replication._ready import SnapshotChunk
from vaylix_replication._status import FOLLOWER, LEADER
from vaylix_replication.errors import CorruptionError
from vaylix_replication.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
)

if TYPE_CHECKING:
    from vaylix_replication._batch import Batch
    from vaylix_replication._state import NodeState
    from vaylix_replication.ports import SnapshotMeta


FromLeader = Append | Heartbeat | InstallSnapshot


def on_second_leader(state: NodeState, message: FromLeader) -> None:
    """Leader: another node claims to lead the same term."""
    raise CorruptionError(f"{message.sender} also claims to lead term {state.term}")


def reply_to_stale_leader(state: NodeState, message: FromLeader) -> None:
    """Tell a leader of an older term about the newer one."""
    _reply_to_heartbeat(state, message.sender, 0)


def on_heartbeat(state: NodeState, message: Heartbeat) -> None:
    """Record the leader and its time; adopt its commit index if that entry's term matches."""
    if state.is_non_member(message.sender):
        return
    _follow(state, message)
    if message.commit > state.commit:
        if state.log.term_at(message.commit) == message.commit_term:
            state.commit_to(message.commit)
        else:
            state.lost_index = max(state.lost_index, message.commit)
            state.leader_commit = max(state.leader_commit, message.commit)
            _reject(state, message, message.commit, message.commit_term)
    _reply_to_heartbeat(state, message.sender, message.round)


def on_append(state: NodeState, message: Append) -> None:
    """Append the batches that follow this log, and truncate what conflicts with them."""
    _follow(state, message)
    state.leader_commit = max(state.leader_commit, message.commit)
    log = state.log
    if message.prev_index < log.base_index:
        if message.prev_term > log.base_term:
            _report_difference(message.prev_index, message.prev_term)
        # An old append. All logs agree up to the commit index, so that much can be accepted.
        _accept(state, message, state.commit)
        return
    if log.term_at(message.prev_index) != message.prev_term:
        _reject(state, message, message.prev_index, message.prev_term)
        return
    if log.checksum_at(message.prev_index) != message.prev_checksum:
        _report_difference(message.prev_index, message.prev_term)
    new = message.batches
    if message.prev_index < log.last_index:
        new = _skip_present(state, new)
        if new and new[0].first_index <= log.last_index:
            state.truncate_after(new[0].first_index - 1)
    for batch in new:
        state.append(batch)
    verified = last_index_of(message.batches[-1]) if message.batches else message.prev_index
    state.commit_to(commit_limit(state, message, verified))
    if state.known_commit[0] > state.commit:
        _commit_if_present(state, *state.known_commit)
    _accept(state, message, verified)


def report_committed(state: NodeState, index: int, term: int) -> None:
    """Commit up to an entry as soon as the log holds it; then all entries before it match, too."""
    if state.leading is None:
        state.known_commit = max(state.known_commit, (index, term))
        _commit_if_present(state, index, term)


def _commit_if_present(state: NodeState, index: int, term: int) -> None:
    if index > state.commit and state.log.term_at(index) == term:
        state.commit_to(index)


def on_install_snapshot(state: NodeState, message: InstallSnapshot) -> None:
    """Receive a snapshot, unless this log holds its entries."""
    _follow(state, message)
    state.leader_commit = max(state.leader_commit, message.meta.index)
    meta = message.meta
    held = _is_held(state, meta)
    if is_obsolete(state, meta):
        _accept(state, message, state.commit)
        return
    if held:
        # The log matches up to there, so it holds everything in the snapshot and more.
        state.commit_to(meta.index)
        _accept(state, message, meta.index)
        return
    if meta.semantics_version > state.settings.semantics_version_max:
        return
    if state.incoming != meta:
        state.incoming, state.incoming_bytes = meta, 0
    state.incoming_term = state.term
    in_order = message.offset_bytes == state.incoming_bytes
    complete = state.incoming_bytes == meta.size_bytes and meta.size_bytes > 0
    if in_order and not complete and (message.data or meta.size_bytes == 0):
        _accept_chunk(state, meta, message.data)
    reply = InstallSnapshotReply(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        index=meta.index,
        snapshot_id=meta.snapshot_id,
        received_bytes=state.incoming_bytes,
        round=message.round,
        semantics_version_max=state.reported_version,
    )
    state.send(message.sender, reply)


def snapshot_received(state: NodeState, meta: SnapshotMeta, *, valid: bool) -> None:
    """Install a snapshot that is complete and verified, or ask for it again."""
    if state.incoming != meta:
        return
    state.end_incoming()
    if not valid or is_obsolete(state, meta) or state.role is LEADER:
        return
    if _is_held(state, meta):
        state.commit_to(meta.index)
        return
    state.log.restore(meta)
    state.time_ms = max(state.time_ms, meta.time_ms)
    state.configurations = History(meta.index, meta.configuration)
    state.semantics = History(meta.index, meta.semantics_version)
    state.refresh_configuration()
    state.commit = state.handed_out = meta.index
    state.installing = meta
    if state.leader_id is not None:
        _send_acceptance(state, state.leader_id, meta.index, 0)


def _follow(state: NodeState, message: FromLeader) -> None:
    """Recognise the sender as the leader of the current term."""
    assert message.term == state.term
    if state.leader_id != message.sender or state.role is not FOLLOWER:
        if state.leader_id is not None:
            raise CorruptionError(f"{state.leader_id} and {message.sender} lead term {state.term}")
        state.become_follower(state.term, message.sender)
    state.record_leader_contact()
    state.time_ms = max(state.time_ms, message.time_ms)


def commit_limit(state: NodeState, message: Append, verified: int) -> int:
    """Return the commit index for this log: at most the last entry known to be equal."""
    assert verified <= state.log.last_index
    return min(message.commit, verified)


def is_obsolete(state: NodeState, meta: SnapshotMeta) -> bool:
    """Return whether everything in a snapshot is already committed here."""
    return meta.index <= state.commit


def _is_held(state: NodeState, meta: SnapshotMeta) -> bool:
    """Return whether the log holds the batch that a snapshot ends with.

    A snapshot holds committed state. So a batch of the same index and term must be the same batch,
    and a committed one cannot have another term.
    """
    log = state.log
    term = log.term_at(meta.index)
    if term == meta.term:
        if log.checksum_at(meta.index) != meta.checksum:
            _report_difference(meta.index, meta.term)
        return True
    if term is not None and is_obsolete(state, meta):
        _report_difference(meta.index, meta.term)
    return False


def _skip_present(state: NodeState, batches: tuple[Batch, ...]) -> tuple[Batch, ...]:
    """Return the batches from the first one on that is missing here or conflicts."""
    log = state.log
    for position, batch in enumerate(batches):
        term = log.term_at(batch.first_index)
        if term is None or term != batch.term:
            return batches[position:]
        if log.checksum_at(last_index_of(batch)) != batch.checksum:
            _report_difference(last_index_of(batch), batch.term)
    return ()


def _report_difference(index: int, term: int) -> None:
    raise CorruptionError(
        f"the batch that ends at index {index} in term {term} differs from the leader's"
    )


def _accept(state: NodeState, message: Append | InstallSnapshot, index: int) -> None:
    if state.incoming is not None and state.incoming_term < state.term:
        # This leader continues the log, so the rest of its predecessor's snapshot never comes.
        state.end_incoming()
    _send_acceptance(state, message.sender, index, message.round)


def _send_acceptance(state: NodeState, leader_id: str, index: int, number: int) -> None:
    reply = AppendReply(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        accepted=True,
        index=index,
        round=number,
        semantics_version_max=state.reported_version,
    )
    if index <= state.log.durable_index:
        state.send(leader_id, reply)
    else:
        state.send_after_write(leader_id, reply)


def _reject(state: NodeState, message: Append | Heartbeat, index: int, term: int) -> None:
    """Tell the leader that this log lacks its entry of this index and term."""
    log = state.log
    if index <= state.commit:
        _report_difference(index, term)
    hint = log.last_index_with_term_at_most(term, index)
    hint = max(hint, log.base_index)
    hint_term = log.term_at(hint)
    assert hint_term is not None
    reply = AppendReply(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        accepted=False,
        index=index,
        round=message.round,
        semantics_version_max=state.reported_version,
        hint_index=hint,
        hint_term=hint_term,
    )
    state.send(message.sender, reply)


def _reply_to_heartbeat(state: NodeState, recipient: str, number: int) -> None:
    reply = HeartbeatReply(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        round=number,
        semantics_version_max=state.reported_version,
    )
    state.send(recipient, reply)


def _accept_chunk(state: NodeState, meta: SnapshotMeta, data: bytes) -> None:
    if state.incoming_bytes + len(data) > meta.size_bytes:
        return
    state.chunks.append(SnapshotChunk(meta, state.incoming_bytes, data))
    state.incoming_bytes += len(data)
