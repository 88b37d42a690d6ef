"""Writes a restored state into the storage of any backend, through its ports.

A backend commits a snapshot only at an entry that its log has. So the log first gets *placeholders*
up to that entry: a few batches of a kind that no server applies. They are removed after the commit.

While the log ends with a placeholder, no server starts on the storage, and a restore may overwrite
it. This also protects a storage that lies outside of the data directory.
"""

from __future__ import annotations

import zlib
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from vaylix_storage import Batch, HardState
from vaylix_storage.errors import CorruptionError, StorageError

if TYPE_CHECKING:
    from vaylix_server.state.restore_report import RestoreReport
    from vaylix_storage import SnapshotMeta
    from vaylix_storage.backend import GroupLogPort, Storage
    from vaylix_storage.offline.internal import NewHistory


_PLACEHOLDER_KIND: Final = 255
_PLACEHOLDER_PAYLOAD: Final = b"unfinished restore"
# A backend may keep the count of a batch in a signed integer of 32 bits.
_COUNT_MAX: Final = 2**31 - 1


def ends_with_placeholder(storage: Storage) -> bool:
    """Return whether a restore into this storage was interrupted."""
    log = storage.log
    # An entry that cannot be read is reported by whatever needs it.
    with suppress(StorageError):
        if log.first_index <= log.last_index:
            return any(
                (batch.kind, batch.payload) == (_PLACEHOLDER_KIND, _PLACEHOLDER_PAYLOAD)
                for batch in log.read(log.last_index)
            )
    return False


def holds_data(storage: Storage, interrupted: RestoreReport | None) -> bool:
    """Return whether a storage has anything but what an interrupted restore has written.

    `interrupted` is the report of that restore. It identifies a storage that was filled completely.
    """
    last_index = storage.log.last_index
    if last_index == 0 or ends_with_placeholder(storage):
        return False
    written = None if interrupted is None else (interrupted.node_id, interrupted.sequence)
    return written != (storage.node_id, last_index)


def can_take(storage: Storage, meta: SnapshotMeta) -> bool:
    """Return whether a state can follow the snapshot of an interrupted restore, if there is one.

    No port removes a committed snapshot, or commits an older one.
    """
    current = storage.snapshots.current
    return current is None or current.index < meta.index or _has_state(storage, meta)


def append_placeholders(storage: Storage, meta: SnapshotMeta) -> None:
    """Make the log end with the entry of a snapshot, durably. Raises StorageError."""
    log, current = _group_log(storage), storage.snapshots.current
    if log.last_index > meta.index:
        log.truncate_after(0 if current is None else current.index)
    while log.last_index < meta.index:
        batch = Batch.create(
            first_index=log.last_index + 1,
            count=min(meta.index - log.last_index, _COUNT_MAX),
            term=meta.term,
            kind=_PLACEHOLDER_KIND,
            timestamp_ms=meta.timestamp_ms,
            payload=_PLACEHOLDER_PAYLOAD,
        )
        log.append((batch,))
        log.sync()


def replace_placeholders(storage: Storage, history: NewHistory) -> int | None:
    """Commit the snapshot, and let the log begin after it. Raises StorageError.

    Returns the checksum for `read_back`, or None if the storage had this state already.
    """
    meta, log = history.meta, _group_log(storage)
    checksum = None if _has_state(storage, meta) else _write_snapshot(storage, history)
    log.append((), HardState(term=meta.term, commit=meta.index))
    log.sync()
    log.reset(meta.index, meta.term)
    return checksum


def read_back(storage: Storage, meta: SnapshotMeta, checksum: int | None) -> None:
    """Raise CorruptionError unless a reopened storage returns what was written."""
    found = 0
    if (source := storage.snapshots.open_current()) is not None:
        with closing(source):
            for section, plaintext in source.chunks():
                found = _with_chunk(found, section, plaintext)
    is_complete = _has_state(storage, meta) and storage.log.last_index == meta.index
    if not is_complete or checksum not in {None, found}:
        raise CorruptionError(
            "the storage backend does not return the state that the restore has written",
            remedy="check its disk, and test the plugin as docs/reference/plugins.md describes",
        )


def _write_snapshot(storage: Storage, history: NewHistory) -> int:
    snapshots, checksum = storage.snapshots, 0
    sink = snapshots.create(history.meta)
    try:
        for section, chunks in history.sections:
            sink.begin_section(section)
            for plaintext, item_count in chunks:
                sink.add(plaintext, item_count)
                checksum = _with_chunk(checksum, section, plaintext)
        sink.finish()
    except BaseException:
        # The first error is the one to report.
        with suppress(StorageError, OSError):
            sink.abandon()
        raise
    snapshots.commit(history.meta.created_at_ms)
    snapshots.archive()
    snapshots.prune()
    return checksum


def _has_state(storage: Storage, meta: SnapshotMeta) -> bool:
    """Return whether the snapshot ends with the same entry; an empty log needs no snapshot."""
    current = storage.snapshots.current
    if current is None:
        return meta.index == 0
    return (current.index, current.timestamp_ms) == (meta.index, meta.timestamp_ms)


def _with_chunk(checksum: int, section: str, plaintext: bytes) -> int:
    return zlib.crc32(plaintext, zlib.crc32(section.encode(), checksum))


def _group_log(storage: Storage) -> GroupLogPort:
    assert storage.group_log is not None, "the backend does not support a continuous backup"
    return storage.group_log
