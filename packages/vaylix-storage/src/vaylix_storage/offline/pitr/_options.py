"""What a restore is asked for, and what it reports.

A log entry is *committed* once no change of the leader can undo it; without a cluster, every synced
entry is.

A restore reads a data directory, the *source*, and builds a new one, the *target*, with the state
at an earlier *point*.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from vaylix_storage.commands import decode_commands, encode_commands
from vaylix_storage.offline.progress import Progress, no_progress

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from vaylix_storage.format._batch import Batch
    from vaylix_storage.offline.pitr.history import History


class Point(msgspec.Struct, frozen=True):
    """The point to restore: either the index of a log entry, or a Unix time in ms."""

    sequence: int | None = None
    timestamp_ms: int | None = None

    def __post_init__(self) -> None:
        """Refuse a point that is none or two."""
        if (self.sequence is None) == (self.timestamp_ms is None):
            raise ValueError("a point must be either a sequence or a time")

    def __str__(self) -> str:
        """Return the argument that names this point, such as `sequence=3`."""
        name = "timestamp_ms" if self.sequence is None else "sequence"
        return f"{name}={getattr(self, name)}"


class RestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a restore, or of a dry run.

    If `force` has moved an existing target aside, `replaced` is its new path. `problems` describe
    the damage that was met, and what was skipped. `notes` are remarks that mean no damage.

    `sequence` is the last restored log entry. `snapshot_sequence` is the last entry of the snapshot
    that the restore starts from, or None without one. `unconfirmed` counts the source's durable
    entries that are not known to be committed. After a dry run, `is_done` is false, and the ids of
    the new directory are None.

    The result has all writes up to `reached_ms`, a Unix time, which is None if it is not known.
    """

    source: Path
    target: Path
    sequence: int
    snapshot_sequence: int | None
    unconfirmed: int
    is_done: bool
    problems: tuple[str, ...] = ()
    replaced: Path | None = None
    cluster_id: str | None = None
    node_id: str | None = None
    timeline: str | None = None
    notes: tuple[str, ...] = ()
    reached_ms: int | None = None


def cut_store_batch(batch: Batch, count: int) -> bytes:
    """Return the payload of the first `count` commands of a batch that a `Store` wrote."""
    return encode_commands(decode_commands(batch.payload, batch.count)[:count])


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions:
    """Options of a point-in-time restore.

    - `now_ms`: the present time, which becomes the creation time of the new directory.
    - `cut`: gets a batch and a count, and returns the payload of that many leading commands. It is
      used if the point lies inside a batch.
    - `include_unconfirmed`: also restore entries that are durable but not known to be committed.
    - `force`: accept an existing target, and keep it beside the new one under another name.
    - `strict`: raise RestorePointError if the source is not known to cover the requested time, or
      if that time precedes the first write. Otherwise the restore takes what there is.
    - `free_bytes`: returns the free space of the file system that holds a path.
    - `epilogue`: gets the batches that the restore discards, and returns kind and payload of
      entries to append to the target.
    - `on_chunk`, `on_batch`: called before `epilogue`, with each chunk of the target's snapshot and
      its section name, and with each batch that is kept.
    - `on_point`: gets the history of the source and the last entry to restore, also in a dry run.
    """

    now_ms: int
    archive: Path | None = None
    cut: Callable[[Batch, int], bytes] = cut_store_batch
    include_unconfirmed: bool = False
    force: bool = False
    dry_run: bool = False
    strict: bool = True
    random_bytes: Callable[[int], bytes] = os.urandom
    free_bytes: Callable[[Path], int] | None = None
    progress: Progress = no_progress
    epilogue: Callable[[Iterator[Batch]], Sequence[tuple[int, bytes]]] | None = None
    on_chunk: Callable[[str, bytes], None] = lambda _section, _plain: None
    on_batch: Callable[[Batch], None] = lambda _batch: None
    on_point: Callable[[History, int], None] = lambda _history, _index: None
