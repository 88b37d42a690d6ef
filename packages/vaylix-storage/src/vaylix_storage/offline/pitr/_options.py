"""What a restore is asked for, and what it reports."""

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


class Point(msgspec.Struct, frozen=True):
    """A point in time: an entry, or a Unix time in ms; exactly one of them."""

    sequence: int | None = None
    timestamp_ms: int | None = None

    def __post_init__(self) -> None:
        """Refuse a point that is none or two."""
        if (self.sequence is None) == (self.timestamp_ms is None):
            raise ValueError("a point must be either a sequence or a time")


class RestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a restore, or of a dry run. `replaced` is the new path of an old target.

    `problems` describe the damage that was met, and what was skipped. `notes` are harmless.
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


def cut_store_batch(batch: Batch, count: int) -> bytes:
    """Return the payload of the first `count` commands of a batch that a `Store` wrote."""
    return encode_commands(decode_commands(batch.payload, batch.count)[:count])


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions:
    """Options of a restore. `now_ms` is the time of the new directory.

    `cut` returns the payload of the first commands of a batch, for a point inside of one. Entries
    that are durable but not known to be committed are restored only with `include_unconfirmed`.
    With `force`, an old target is kept beside under another name. `free_bytes` returns how much
    space there is where a path is. `epilogue` gets the batches that the restore discards, and
    returns kind and payload of entries to append to the target. Before that, `on_chunk` gets the
    chunks of the target's snapshot with their sections, and `on_batch` each batch that is kept.
    """

    now_ms: int
    archive: Path | None = None
    cut: Callable[[Batch, int], bytes] = cut_store_batch
    include_unconfirmed: bool = False
    force: bool = False
    dry_run: bool = False
    random_bytes: Callable[[int], bytes] = os.urandom
    free_bytes: Callable[[Path], int] | None = None
    progress: Progress = no_progress
    epilogue: Callable[[Iterator[Batch]], Sequence[tuple[int, bytes]]] | None = None
    on_chunk: Callable[[str, bytes], None] = lambda _section, _plain: None
    on_batch: Callable[[Batch], None] = lambda _batch: None
