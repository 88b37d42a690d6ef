"""Reading a whole directory of format 3, without changing anything in it.

Format 3 is the storage format of Vaylix 0.9.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._vfs import file_size
from vaylix_storage.directory._directory import older_format_names
from vaylix_storage.errors import (
    CorruptionError,
    FileSystemError,
    ForeignFormatError,
    LogDamageError,
    StorageError,
    file_errors,
)
from vaylix_storage.format3._auth import Format3Auth, load_auth
from vaylix_storage.format3._envelope import Envelopes
from vaylix_storage.format3._keyring import load_secrets
from vaylix_storage.format3._late_entries import check_applicable
from vaylix_storage.format3._log import (
    LEGACY_LOG_NAME,
    Record,
    Segment,
    list_segments,
    read_segments,
)
from vaylix_storage.format3._replay import Replay
from vaylix_storage.format3._snapshot import Manifest, Snapshot, load_snapshot
from vaylix_storage.keyspace._entry import Entry as StoredEntry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


_KEYRING_NAME: Final = "keyring.bin"
_IDENTITY_NAME: Final = "node.json"
# Bytes that are read between two reports of progress.
_PROGRESS_BYTES: Final = 1024 * 1024
_RESTORE: Final = "bring back the files from a copy, or restore a logical backup"


class Format3Contents(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a data directory of Vaylix 0.9 (storage format 3) holds.

    `entries` maps every key, even an expired one, to its value, its version (the count of its
    writes) and its expiry in Unix ms (0: none). `last_sequence` is the last entry of the log,
    `last_term` its term and `last_timestamp_ms` the latest time in the snapshot or the log.
    `warnings` are messages about data that the reader skipped or found irregular.

    `auth` is None if the directory has no file of users and roles.
    """

    entries: dict[bytes, StoredEntry]
    last_sequence: int
    last_term: int
    last_timestamp_ms: int
    auth: Format3Auth | None
    warnings: tuple[str, ...]


def is_format3(path: Path, vfs: Vfs) -> bool:
    """Return whether this looks like a directory of format 3 or older.

    Raises CorruptionError for one of the current format that has lost its `node.json`, and OSError.
    """
    return bool(older_format_names(path, vfs))


def read_directory(
    path: Path,
    *,
    vfs: Vfs,
    warn: Callable[[str], None] = lambda _text: None,
    progress: Callable[[int, int], None] = lambda _done, _total: None,
    apply_late: bool | None = None,
) -> Format3Contents:
    """Read a directory of format 3: state, users and roles. Nothing is created or changed.

    `warn` is called with each message of `Format3Contents.warnings` as it arises. `progress` is
    called periodically with the bytes of the log that are done, and their total. Raises subclasses
    of StorageError, each with the file, the offset and the remedy. `apply_late` is that of
    `migrate`.
    """
    warnings: list[str] = []

    def note(text: str) -> None:
        warnings.append(text)
        warn(text)

    with file_errors("cannot read", path):
        _check_format(path, vfs)
        envelopes = None
        if vfs.exists(path / _KEYRING_NAME):
            envelopes = Envelopes(load_secrets(path / _KEYRING_NAME, vfs))
        auth = load_auth(path, vfs, envelopes)
        snapshot, manifest = load_snapshot(path, vfs, envelopes, note)
        segments = _segments(path, vfs, note)
        records = read_segments(segments, vfs, envelopes, note)
        log = _Log(path, vfs, segments, snapshot, note, apply_late=apply_late)
        replay = Replay(snapshot.entries)
        for record in log.checked(records, progress):
            replay.apply(record)
        log.check_end()
        _check_manifest(manifest, log.last_sequence, path)
    return Format3Contents(
        entries=replay.entries,
        last_sequence=log.last_sequence,
        last_term=log.last_term,
        last_timestamp_ms=max(snapshot.updated_at_ms, log.last_timestamp_ms),
        auth=auth,
        warnings=tuple(warnings),
    )


def _check_format(path: Path, vfs: Vfs) -> None:
    if not vfs.exists(path):
        raise FileSystemError(
            "there is no such directory", path=path, remedy="check the path for a mistyped name"
        )
    if vfs.exists(path / _IDENTITY_NAME):
        raise ForeignFormatError("this is a directory of storage format 4 or newer", path=path)
    if not is_format3(path, vfs):
        raise ForeignFormatError(
            "this is no data directory of Vaylix 0.9", path=path, remedy="check the path"
        )


def _segments(path: Path, vfs: Vfs, warn: Callable[[str], None]) -> list[Segment]:
    segments = list_segments(path / "wal", vfs, warn)
    legacy_path = path / LEGACY_LOG_NAME
    if not vfs.exists(legacy_path):
        return segments
    for segment in segments:
        if file_size(vfs, segment.path):
            raise LogDamageError(
                f"there are two logs: {LEGACY_LOG_NAME}, and segments in wal/",
                path=segment.path,
                offset=0,
                remedy=f"move away {LEGACY_LOG_NAME} or wal/, whichever is obsolete",
            )
    return [Segment(0, None, legacy_path)]


class _Log:
    """Follows the entries of the log from where the snapshot ends."""

    def __init__(
        self,
        directory: Path,
        vfs: Vfs,
        segments: list[Segment],
        snapshot: Snapshot,
        warn: Callable[[str], None],
        *,
        apply_late: bool | None,
    ) -> None:
        self._directory = directory
        self._vfs = vfs
        self._segments = segments
        self._snapshot_sequence = snapshot.last_sequence
        self._snapshot = snapshot
        self._warn = warn
        self._apply_late = apply_late
        # The entries that the snapshot should hold, from the first one that is dated after it.
        self._late: list[Record] = []
        self._read_sequence = 0
        # The last file with a record.
        self._last_path: Path | None = None
        self.last_term = 0
        self.last_timestamp_ms = 0

    @property
    def last_sequence(self) -> int:
        """The last entry of the snapshot and the log."""
        return max(self._read_sequence, self._snapshot_sequence)

    def checked(
        self, records: Iterator[Record], progress: Callable[[int, int], None]
    ) -> Iterator[Record]:
        """Return the records that the snapshot does not hold; the first must follow on it."""
        sizes = self._sizes()
        total = sum(sizes.values())
        done = warnings = 0
        progress(0, total)
        for record in records:
            if record.path != self._last_path:
                done += sizes.get(self._last_path, 0)
                self._last_path = record.path
            if done + record.offset - warnings >= _PROGRESS_BYTES:
                warnings = done + record.offset
                progress(warnings, total)
            entry = record.entry
            is_first = self._read_sequence == 0
            if is_first and entry.sequence > self._snapshot_sequence + 1:
                raise self._missing(record.path, record.offset, entry.sequence)
            self._read_sequence = entry.sequence
            self.last_term = entry.term
            self.last_timestamp_ms = max(self.last_timestamp_ms, entry.created_at_ms)
            if entry.sequence > self._snapshot_sequence:
                yield from self._take_late()
                yield record
            elif self._late or entry.created_at_ms > self._snapshot.updated_at_ms > 0:
                self._late.append(record)
        yield from self._take_late()

    def _take_late(self) -> list[Record]:
        """Return the late records that are to be applied, once. Raises LateEntriesError."""
        late, self._late = self._late, []
        if not late:
            return []
        if self._apply_late is None:
            check_applicable(late, self._snapshot.entries, self._snapshot_sequence)
        is_skipped = self._apply_late is False
        self._warn(
            f"entries {late[0].entry.sequence} to {late[-1].entry.sequence} are dated after the "
            f"snapshot of entry {self._snapshot_sequence}; they are "
            + ("skipped" if is_skipped else "applied to it")
        )
        return [] if is_skipped else late

    def check_end(self) -> None:
        """Check the end of the log against the segment names and the snapshot."""
        active = self._segments[-1] if self._segments else None
        if active is None or active.last is not None:
            wal = self._directory / "wal"
            self._warn(f"{wal} has no active segment; the log ends with the last one")
            return
        if self._last_path == active.path or not active.is_named_by_entries:
            return
        if active.first > self.last_sequence + 1:
            raise self._missing(active.path, 0, active.first)
        if active.first != self._read_sequence + 1 and self._read_sequence:
            self._warn(
                f"{active.path} is empty and its name does not follow on entry "
                f"{self._read_sequence}; the snapshot holds all that could be missing"
            )

    def _missing(self, path: Path, offset: int, found: int) -> StorageError:
        return LogDamageError(
            f"entries {self.last_sequence + 1} to {found - 1} are missing: the log continues with "
            f"{found}",
            path=path,
            offset=offset,
            remedy=_RESTORE,
        )

    def _sizes(self) -> dict[Path | None, int]:
        return {segment.path: file_size(self._vfs, segment.path) for segment in self._segments}


def _check_manifest(manifest: Manifest | None, last_sequence: int, path: Path) -> None:
    if manifest is not None and manifest.last_sequence > last_sequence:
        raise CorruptionError(
            f"the manifest knows of entry {manifest.last_sequence}, but snapshot and log end with "
            f"entry {last_sequence}",
            path=path / "snapshot.bin",
            offset=0,
            remedy=_RESTORE,
        )
