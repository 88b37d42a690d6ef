"""A document as the batches of the log that restore it.

A *document*, or *dump*, is the JSON text of a backup, with one *entry* for each key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_storage.commands import (
    Command,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    RestoreTypedChunk,
)
from vaylix_storage.errors import EntryTooLargeError
from vaylix_storage.format._batch import ENTRY_BYTES_MAX
from vaylix_storage.logical_backup._parser import check_document

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage.logical_backup._document import BackupDocument, BackupEntry, EntryLimits


# Applying a chunk takes about two milliseconds, and no batch comes near the largest one.
CHUNK_ENTRIES_MAX: Final = 2048
CHUNK_BYTES: Final = 1024 * 1024
# Bytes of a payload beside the only entry of its chunk, with a margin for what servers add.
_OVERHEAD_BYTES: Final = 64 * 1024

_Item: TypeAlias = tuple[bytes, bytes, int, int, int]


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
    return batches_of(document.entries, now_ms, restore_id)


def batches_of(
    entries: Iterable[BackupEntry], now_ms: int, restore_id: bytes
) -> Iterator[list[Command]]:
    """Yield the batches of `restore_batches`, for entries that have been checked."""
    commands: list[Command] = [RestoreBegin(restore_id)]
    chunk_count = 0
    for chunk in _chunks(entries, now_ms):
        if chunk_count:
            yield commands
            commands = []
        if any(item[4] for item in chunk):
            commands.append(RestoreTypedChunk(restore_id, tuple(chunk)))
        else:
            # Every release can apply this one.
            commands.append(RestoreChunk(restore_id, tuple([item[:4] for item in chunk])))
        chunk_count += 1
    commands.append(RestoreCommit(restore_id, chunk_count))
    yield commands


def _chunks(entries: Iterable[BackupEntry], now_ms: int) -> Iterator[list[_Item]]:
    items: list[_Item] = []
    chunk_bytes = 0
    for entry in entries:
        if not entry.is_live(now_ms):
            continue
        item_bytes = len(entry.key) + len(entry.value)
        if items and (len(items) >= CHUNK_ENTRIES_MAX or chunk_bytes + item_bytes > CHUNK_BYTES):
            yield items
            items, chunk_bytes = [], 0
        items.append((entry.key, entry.value, entry.version, entry.expires_at_ms or 0, entry.kind))
        chunk_bytes += item_bytes
    if items:
        yield items
