"""How the leader updates the other members: appends, heartbeats, snapshots.

`replicate` is called after every event that may allow a member to receive more: a proposal, an
acknowledgement, a reply from a member that was unreachable. It sends what the progress of the
member allows and is cheap if that is nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_replication._batch_rules import batch_cost_bytes, last_index_of
from vaylix_replication._inflight import WINDOW_BYTES_MIN
from vaylix_replication._limits import BATCHES_MAX
from vaylix_replication._status import ProgressMode
from vaylix_replication.messages import Append, Heartbeat, InstallSnapshot, TimeoutNow

if TYPE_CHECKING:
    from vaylix_replication._batch import Batch
    from vaylix_replication._progress import Progress
    from vaylix_replication._state import LeaderState, NodeState


# A busy member that is so many rounds behind the majority is left out of rounds for reads.
_ROUNDS_BEHIND_MAX: Final = 8

# An append, its last index and its cost in bytes.
_SizedAppend = tuple[Append, int, int]


def broadcast_appends(state: NodeState, leading: LeaderState) -> None:
    """Send each member the entries that it lacks."""
    shared: dict[int, _SizedAppend] = {}
    for peer, progress in leading.peers.items():
        replicate(state, leading, peer, progress, shared)


def broadcast_heartbeats(
    state: NodeState, leading: LeaderState, *, for_reads: bool = False
) -> None:
    """Begin a new round, in which the members confirm that this node still leads."""
    leading.round += 1
    for peer, progress in leading.peers.items():
        is_behind = progress.confirmed_round + _ROUNDS_BEHIND_MAX < leading.confirmed_round
        if for_reads and is_behind and progress.inflight.size_bytes >= WINDOW_BYTES_MIN:
            # Rounds begin as fast as the quickest majority answers, which could fill a slow link.
            continue
        if progress.mode is not ProgressMode.REPLICATE:
            if _probe(state, leading, peer, progress):
                continue
        elif state.tick - progress.contact_tick >= state.settings.election_ticks_max:
            # A member whose membership does not contain this leader ignores heartbeats. The entry
            # that names it may be in a lost append, or on a disk that was rolled back.
            send_empty_append(state, leading, peer, progress)
        # A member may commit only what it has verified, which is what it has acknowledged.
        commit = min(state.commit, progress.match)
        term = state.log.term_at(commit)
        message = Heartbeat(
            cluster_id=state.cluster_id,
            sender=state.node_id,
            term=state.term,
            commit=commit if term is not None else 0,
            commit_term=term or 0,
            round=leading.round,
            time_ms=state.time_ms,
        )
        state.send(peer, message)


def announce_commit(state: NodeState, leading: LeaderState) -> None:
    """Send the commit index to the members for which no further append is due.

    Not by a heartbeat, which commits only what a member has acknowledged so far.
    """
    for peer, progress in leading.peers.items():
        if progress.mode is ProgressMode.REPLICATE and progress.next_index > state.log.last_index:
            send_empty_append(state, leading, peer, progress)


def replicate(
    state: NodeState,
    leading: LeaderState,
    peer: str,
    progress: Progress,
    shared: dict[int, _SizedAppend] | None = None,
) -> None:
    """Send appends to one member until it is up to date or its inflight limit is reached.

    `shared` holds appends that reach the end of the log, by their first index, so that members at
    the same index receive the same object and it is encoded once.
    """
    log, inflight = state.log, progress.inflight
    while progress.next_index <= log.last_index:
        if progress.probe_sent or progress.snapshot is not None:
            return
        if progress.next_index <= log.base_index:
            _begin_snapshot(state, leading, peer, progress)
            return
        free_bytes = state.settings.inflight_bytes_max - inflight.size_bytes
        if free_bytes <= 0 or inflight.size_bytes >= inflight.window_bytes:
            return
        bytes_max = min(free_bytes, state.settings.append_bytes_max, inflight.message_bytes_max)
        append = None if shared is None else shared.get(progress.next_index)
        if append is None or (append[2] > bytes_max and len(append[0].batches) > 1):
            append = _append_from(state, leading, progress.next_index, bytes_max)
        message, last_index, cost_bytes = append
        if shared is not None and last_index == log.last_index:
            shared[progress.next_index] = append
        progress.sent(last_index, cost_bytes, state.tick)
        state.send(peer, message)


def send_empty_append(
    state: NodeState, leading: LeaderState, peer: str, progress: Progress
) -> None:
    """Probe whether the logs match before `next_index`; the reply says where to continue."""
    if progress.next_index <= state.log.base_index:
        _begin_snapshot(state, leading, peer, progress)
        return
    prev_index = progress.next_index - 1
    if progress.probed is None or progress.probed[0] != prev_index:
        # An absent member is probed with every heartbeat, and its entry may be only on the disk.
        progress.probed = (prev_index, state.log.checksum_at(prev_index))
    state.send(peer, _append(state, leading, prev_index, progress.probed[1], ()))


def send_timeout_now(state: NodeState, leading: LeaderState, peer: str) -> None:
    """Tell the transferee to campaign. This leader holds no lease for the rest of its term."""
    leading.lease_forfeited = True
    message = TimeoutNow(cluster_id=state.cluster_id, sender=state.node_id, term=state.term)
    state.send(peer, message)


def send_chunks(state: NodeState, leading: LeaderState, peer: str, progress: Progress) -> None:
    """Send the chunks that the window allows; two at most, since reading them blocks the driver."""
    meta, inflight = progress.snapshot, progress.inflight
    assert meta is not None
    # Each loss halves the number: the member may be dropping what its disk cannot take yet.
    chunks_max = max(1, state.settings.inflight_chunks_max >> progress.chunk_loss_count)
    for _ in range(min(2, chunks_max - len(inflight))):
        is_sent = 0 < meta.size_bytes <= progress.snapshot_sent_bytes
        if is_sent or inflight.size_bytes >= inflight.window_bytes:
            return
        if not send_chunk(state, leading, peer, progress, probe=False):
            return


def send_chunk(
    state: NodeState, leading: LeaderState, peer: str, progress: Progress, *, probe: bool
) -> bool:
    """Send the next chunk, or with `probe` ask how much has arrived; return whether data went."""
    meta = progress.snapshot
    assert meta is not None
    offset = progress.snapshot_offset_bytes if probe else progress.snapshot_sent_bytes
    bytes_max = min(state.settings.chunk_bytes_max, progress.inflight.message_bytes_max)
    data = b"" if probe else state.snapshots.read(meta, offset, bytes_max)
    if data is None:
        # A newer snapshot has replaced it: start again with that.
        _begin_snapshot(state, leading, peer, progress)
        return False
    message = InstallSnapshot(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        meta=meta,
        offset_bytes=offset,
        data=bytes(data),
        round=leading.round,
        time_ms=state.time_ms,
    )
    if data:
        progress.snapshot_sent_bytes = offset + len(data)
        progress.inflight.add(offset + len(data), len(data), state.tick, leading.round)
    progress.snapshot_tick = state.tick
    state.send(peer, message)
    return bool(data)


def _begin_snapshot(state: NodeState, leading: LeaderState, peer: str, progress: Progress) -> None:
    meta = state.snapshots.latest()
    if meta is None or meta.index < state.log.base_index:
        # There is none at present. The next reply of the member leads here again.
        return
    progress.send_snapshot(meta)
    send_chunk(state, leading, peer, progress, probe=True)


def _append_from(
    state: NodeState, leading: LeaderState, index: int, bytes_max: int
) -> _SizedAppend:
    # The limit in bytes does not limit the number: a `LogReader` counts payloads only.
    batches = state.log.read(index, bytes_max)[:BATCHES_MAX]
    message = _append(state, leading, index - 1, state.log.checksum_at(index - 1), batches)
    return message, last_index_of(batches[-1]), sum(batch_cost_bytes(each) for each in batches)


def _append(
    state: NodeState,
    leading: LeaderState,
    prev_index: int,
    prev_checksum: int | None,
    batches: tuple[Batch, ...],
) -> Append:
    prev_term = state.log.term_at(prev_index)
    assert prev_term is not None
    assert prev_checksum is not None
    return Append(
        cluster_id=state.cluster_id,
        sender=state.node_id,
        term=state.term,
        prev_index=prev_index,
        prev_term=prev_term,
        prev_checksum=prev_checksum,
        batches=batches,
        commit=state.commit,
        round=leading.round,
        time_ms=state.time_ms,
    )


def _probe(state: NodeState, leading: LeaderState, peer: str, progress: Progress) -> bool:
    """Repeat a probe, without data; return whether it arrives soon enough to be the heartbeat."""
    if progress.mode is ProgressMode.PROBE:
        # It is not known where the logs differ, and the last probe may be lost.
        send_empty_append(state, leading, peer, progress)
        return progress.probe_queue_bytes <= WINDOW_BYTES_MIN
    if not _is_overdue(state, progress):
        return False
    # A chunk or its reply may be lost. A heartbeat is not sufficient: a member with an old
    # membership that does not contain this leader ignores it.
    send_chunk(state, leading, peer, progress, probe=True)
    return progress.inflight.size_bytes <= WINDOW_BYTES_MIN


def _is_overdue(state: NodeState, progress: Progress) -> bool:
    return state.tick - progress.snapshot_tick >= state.settings.election_ticks_min
