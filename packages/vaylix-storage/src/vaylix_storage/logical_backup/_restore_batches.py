"""A document as the batches of the log that restore it.

A *document*, or *dump*, is the JSON text of a backup, with one *entry* for each key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage.commands import (
    Command,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    RestoreTypedChunk,
)
from vaylix_storage.errors import EntryTooLargeError
from vaylix_storage.format._batch import ENTRY_BYTES_MAX
from vaylix_storage.logical_backup._parser import check_document, chunks_of, live_entries

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage.logical_backup._document import BackupDocument, BackupEntry, EntryLimits


# Applying a chunk takes about two milliseconds, and no batch comes near the largest one.
CHUNK_ENTRIES_MAX: Final = 2048
CHUNK_BYTES: Final = 1024 * 1024
# Bytes of a payload beside the only entry of its chunk, with a margin for what servers add.
_OVERHEAD_BYTES: Final = 64 * 1024


def restore_batches(
    document: BackupDocument,
    *,
    now_ms: int,
    restore_id: bytes,
    limits: EntryLimits | None = None,
) -> Iterator[list[Command]]:
    """Return the commands of a restore, a list for each batch, to be logged in this order.

    When the last command is applied, its result is the number of restored entries. A small document
    needs one batch. Entries that have expired at `now_ms` are left out, so `now_ms` must not be
    later than the timestamp that the caller gives the first batch. The caller chooses `restore_id`
    at random; it distinguishes restores that interleave in a log. Raises, before anything is
    logged, BackupFormatError as `check_document` does, and EntryTooLargeError for a key and value
    that do not fit into a batch. These checks pass over all entries, so call this function in a
    thread when a document is large. The returned iterator makes each batch in a millisecond.
    """
    check_document(document, now_ms, limits)
    for entry in document.entries:
        if len(entry.key) + len(entry.value) > ENTRY_BYTES_MAX - _OVERHEAD_BYTES:
            raise EntryTooLargeError(
                f"a key and value of {len(entry.key) + len(entry.value)} bytes do not fit into an "
                "entry of the log"
            )
    return batches_of(chunks_of(document), now_ms, restore_id)


def batches_of(
    entries: Iterable[list[BackupEntry]], now_ms: int, restore_id: bytes
) -> Iterator[list[Command]]:
    """Yield the batches of `restore_batches`, for entries that have been checked."""
    commands: list[Command] = [RestoreBegin(restore_id)]
    chunk_count = 0
    for chunk in _chunks(entries, now_ms):
        if chunk_count:
            yield commands
            commands = []
        if [entry for entry in chunk if entry.kind]:
            typed = [(e.key, e.value, e.version, e.expires_at_ms or 0, e.kind) for e in chunk]
            commands.append(RestoreTypedChunk(restore_id, tuple(typed)))
        else:
            # Every release can apply this one.
            rows = [(e.key, e.value, e.version, e.expires_at_ms or 0) for e in chunk]
            commands.append(RestoreChunk(restore_id, tuple(rows)))
        chunk_count += 1
    commands.append(RestoreCommit(restore_id, chunk_count))
    yield commands


def _chunks(entries: Iterable[list[BackupEntry]], now_ms: int) -> Iterator[list[BackupEntry]]:
    chunk: list[BackupEntry] = []
    chunk_bytes = 0
    for some in entries:
        for entry in live_entries(some, now_ms):
            size = len(entry.key) + len(entry.value)
            if chunk and (len(chunk) >= CHUNK_ENTRIES_MAX or chunk_bytes + size > CHUNK_BYTES):
                yield chunk
                chunk, chunk_bytes = [], 0
            chunk.append(entry)
            chunk_bytes += size
    if chunk:
        yield chunk
