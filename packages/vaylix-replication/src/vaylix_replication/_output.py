"""The work that a node hands to its driver in a `Ready`, and the report that a write is durable."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication import _elections, _leader, _read_index, _sending
from vaylix_replication._batch_rules import last_index_of
from vaylix_replication._ready import Ready, Write
from vaylix_replication.ports import HardState

if TYPE_CHECKING:
    from vaylix_replication._batch import Batch
    from vaylix_replication._state import NodeState


def has_ready(state: NodeState) -> bool:
    """Return whether `ready` would return anything to do."""
    if state.messages or state.messages_after_write or state.chunks or state.dropped_reads:
        return True
    leading, applied = state.leading, state.applied
    if leading is not None and (
        leading.appends_due
        or (leading.reads_waiting and _read_index.may_begin_round(state, leading))
    ):
        return True
    if state.confirmed_reads and state.confirmed_reads[0].index <= applied:
        return True
    return _needs_write(state) or (
        applied == state.handed_out < state.log.durable_index and applied < _apply_limit(state)
    )


def ready(state: NodeState) -> Ready:
    """Return all new work since the last call."""
    leading = state.leading
    if leading is not None:
        if leading.reads_waiting:
            _read_index.begin_round(state, leading)
        if leading.appends_due:
            leading.appends_due = False
            _sending.broadcast_appends(state, leading)
    may_apply = state.applied == state.handed_out < state.log.durable_index
    # First, since it may read the disk: if that fails, no write must count as handed out.
    committed = _next_committed(state) if may_apply else ()
    work = Ready(
        write=_next_write(state) if _needs_write(state) else None,
        messages=state.messages,
        messages_after_write=state.messages_after_write,
        committed=committed,
        reads=_read_index.pop_applied_reads(state) if state.confirmed_reads else [],
        reads_dropped=state.dropped_reads,
        snapshot_chunks=state.chunks,
    )
    state.messages = []
    state.messages_after_write = []
    state.dropped_reads = []
    state.chunks = []
    if work.write is not None or work.committed:
        state.check_invariants()
    return work


def persisted(state: NodeState, index: int, term: int) -> None:
    """Count the oldest unreported write as durable."""
    write = state.writes.persisted(index, term, state.log)
    state.log.evict()
    if write.install is not None:
        state.applied = max(state.applied, write.install.index)
    if state.leading is not None:
        _leader.own_log_durable(state, state.leading)
    elif state.leader_id is None:
        _elections.count_own_vote(state)


def _needs_write(state: NodeState) -> bool:
    log, writes = state.log, state.writes
    return (
        log.handed_index != log.last_index
        or state.term != writes.handed_term
        or state.vote != writes.handed_vote
        or log.pending_truncation is not None
        or state.installing is not None
        or writes.is_requested
    )


def _next_write(state: NodeState) -> Write:
    log = state.log
    write = Write(
        index=log.last_index,
        term=log.last_term,
        hard_state=HardState(state.term, state.vote, state.commit),
        install=state.installing,
        truncate_after=log.pending_truncation,
        batches=log.unhanded(),
    )
    log.pending_truncation = None
    state.installing = None
    state.writes.is_requested = False
    state.writes.add(write)
    return write


def _apply_limit(state: NodeState) -> int:
    """Return the last index that may be applied: committed, durable here, and supported."""
    if not state.is_applying:
        return state.handed_out
    limit = min(state.commit, state.log.durable_index)
    if state.semantics.latest_index <= state.applied:
        return limit
    barrier = state.semantics_barrier
    return limit if barrier is None else min(limit, barrier - 1)


def _next_committed(state: NodeState) -> tuple[Batch, ...]:
    """Hand out the next committed batches; those handed out before are applied."""
    limit = _apply_limit(state)
    if state.handed_out >= limit:
        return ()
    batches = state.log.read(state.handed_out + 1, state.settings.apply_bytes_max)
    end = len(batches)
    while (last_index := last_index_of(batches[end - 1])) > limit:
        end -= 1
    assert end > 0
    state.handed_out = last_index
    return batches[:end]
