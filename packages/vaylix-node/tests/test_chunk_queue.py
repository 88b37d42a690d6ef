"""Chunks of a snapshot that arrive faster than the disk takes them."""

from __future__ import annotations

from types import SimpleNamespace

from vaylix_node.internal.raft.chunks import INFLIGHT_CHUNKS_MAX, ChunkQueue
from vaylix_replication import SnapshotChunk, SnapshotMeta


def test_a_busy_disk_loses_no_chunk_of_the_leaders_window_and_the_queue_is_bounded() -> None:
    tasks, stored = [], []
    transfers = SimpleNamespace(is_pausing=False, store=stored.append, note_stored=lambda *_: None)
    disk = SimpleNamespace(submit=lambda *task: tasks.append(task))

    def receive(chunk) -> None:
        if queue.admit(chunk):
            queue.add(chunk)

    queue = ChunkQueue(transfers, disk, end=lambda *_: None, receive=receive)
    chunks = [SnapshotChunk(SnapshotMeta(size_bytes=1000), offset, b"x") for offset in range(100)]
    for chunk in chunks:
        receive(chunk)
    accepted_count = len(tasks)
    while tasks:
        work, done = tasks.pop(0)
        done(work())
    assert stored == chunks[: accepted_count + 2 * INFLIGHT_CHUNKS_MAX]
