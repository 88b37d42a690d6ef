"""The mark that tells the directory of a store from that of a server, and loading a store.

The first entry of the log of a store is a marker, and the first section of each of its snapshots is
one, too. A server writes neither. The marker names the state machine version; version 2 has
revisions. A directory of version 1 stays as it is until its next write, which a marker precedes.
Only a snapshot whose revision clock has a lead is of version 3.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage.commands import decode_commands, encode_commands, first_command_offset
from vaylix_storage.directory._builder import KEYSPACE_SECTION
from vaylix_storage.errors import CommandEncodingError, CorruptionError, ForeignFormatError
from vaylix_storage.format._batch import ENTRY_BYTES_MAX, BatchKind
from vaylix_storage.keyspace._keyspace import Keyspace
from vaylix_storage.keyspace._keyspace_snapshot import KeyspaceLoader
from vaylix_storage.log._discarded_revisions import advance_past

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from vaylix_storage.commands import Command
    from vaylix_storage.directory._engine import Engine
    from vaylix_storage.format._batch import Batch
    from vaylix_storage.snapshot._snapshot import SnapshotReader


# A kind of batch that servers do not have; the payload gives the state machine version.
MARKER_KIND: Final = 64
MARKER: Final = msgspec.msgpack.encode(["vaylix store", 2])
MARKER_WITHOUT_REVISIONS: Final = msgspec.msgpack.encode(["vaylix store", 1])
_MARKER_WITH_LEAD: Final = msgspec.msgpack.encode(["vaylix store", 3])
STORE_SECTION: Final = "store"
# What a written key takes in the log, at least.
_KEY_BYTES_MIN: Final = 4


def marker_of(keyspace: Keyspace) -> bytes:
    """Return the marker of a snapshot: that of the oldest version that can hold the keyspace."""
    if keyspace.table.revision_lead_ms:
        return _MARKER_WITH_LEAD
    return MARKER if keyspace.table.has_revisions else MARKER_WITHOUT_REVISIONS


def recovery_epilogue(discarded: Iterable[Batch], *, now_ms: int) -> list[tuple[int, bytes]]:
    """Return the entries that keep the revisions of a recovered store above the discarded ones."""
    try:
        advance = advance_past(
            discarded, lambda batch: decode_commands(batch.payload, batch.count), now_ms
        )
    except CommandEncodingError:
        # A server has written this log.
        return []
    if advance is None:
        return []
    return [(MARKER_KIND, MARKER), (BatchKind.KEYSPACE, encode_commands([advance]))]


def encode_for_log(commands: Sequence[Command]) -> bytes:
    """Encode the commands of one batch, and refuse what no start could read back.

    One entry that cannot be read would make the directory unusable. Raises
    CommandEncodingError and TypeError.
    """
    payload = encode_commands(commands)
    if len(payload) <= ENTRY_BYTES_MAX:
        decode_commands(payload, len(commands))
    return payload


def load(engine: Engine) -> tuple[Keyspace, int]:
    """Return the state of a directory and the time of its last entry; a new one is empty.

    Raises ForeignFormatError for the directory of a server or of a later release, and what reading
    snapshots and logs raises.
    """
    keyspace = Keyspace()
    entry_ms = 0
    path = engine.directory.path
    is_marked = False
    reader = engine.open_snapshot()
    if reader is not None:
        try:
            is_marked = _load_snapshot(reader, keyspace, path)
        finally:
            reader.close()
        entry_ms = reader.meta.timestamp_ms
    batches = engine.read_behind_snapshot()
    return keyspace, replay(batches, keyspace, path, entry_ms, is_marked=is_marked)


def replay(
    batches: Iterable[Batch], keyspace: Keyspace, path: Path, entry_ms: int, *, is_marked: bool
) -> int:
    """Apply the rest of a log; return the time of its last entry, or `entry_ms` without one."""
    for batch in batches:
        if batch.kind == MARKER_KIND:
            _adopt(batch.payload, keyspace, path)
            is_marked = True
        elif batch.kind == BatchKind.KEYSPACE and is_marked:
            _apply(keyspace, batch, path)
        else:
            raise _of_a_server(path)
        entry_ms = batch.timestamp_ms
    # A restore that a crash has interrupted is never resumed.
    keyspace.drop_restore()
    return entry_ms


def reclaim_for(payload_bytes: int, keyspace: Keyspace, now_ms: int) -> None:
    """Free at least as many expired or cleared keys as a write of this size can add.

    The keyspace frees a few for each command, but one command can hold any number of keys.
    """
    keyspace.expire_step(now_ms, payload_bytes // _KEY_BYTES_MIN)


def _load_snapshot(reader: SnapshotReader, keyspace: Keyspace, path: Path) -> bool:
    """Load a snapshot; return False for that of a time before the first entry, which is empty."""
    loader = KeyspaceLoader(keyspace)
    is_marked = False
    for name, plain in reader.chunks():
        if name == STORE_SECTION:
            _adopt(plain, keyspace, path)
            is_marked = True
        elif name == KEYSPACE_SECTION and is_marked:
            try:
                loader.add(plain)
            except CorruptionError as error:
                raise reader.corruption(error.reason) from error
        else:
            raise _of_a_server(path)
    if reader.meta.index == 0 and not reader.sections:
        return False
    if not is_marked:
        raise _of_a_server(path)
    if loader.key_count != reader.sections[-1].item_count:
        raise reader.corruption("the snapshot holds another number of keys than it says")
    loader.finish()
    return True


def _adopt(marker: bytes, keyspace: Keyspace, path: Path) -> None:
    if marker in {MARKER, _MARKER_WITH_LEAD}:
        keyspace.enable_revisions()
    elif marker != MARKER_WITHOUT_REVISIONS:
        raise _foreign(path, "a later release has written to this directory")


def _apply(keyspace: Keyspace, batch: Batch, path: Path) -> None:
    reclaim_for(len(batch.payload), keyspace, batch.timestamp_ms)
    try:
        offset = first_command_offset(batch.payload, batch.count)
        keyspace.apply_encoded(batch.payload, offset, batch.count, batch.timestamp_ms)
    except CommandEncodingError as error:
        raise CommandEncodingError(
            f"entry {batch.first_index}: {error.reason}",
            path=path,
            remedy="open it with the release that wrote it",
        ) from error


def _of_a_server(path: Path) -> ForeignFormatError:
    return _foreign(path, "this directory belongs to a Vaylix server, not to a store")


def _foreign(path: Path, reason: str) -> ForeignFormatError:
    return ForeignFormatError(
        reason,
        path=path,
        remedy="open it with what wrote it; a logical backup carries its data over",
    )
