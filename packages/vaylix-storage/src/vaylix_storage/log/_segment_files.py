"""The files of a log directory: starting a segment, sealing names, and reading ranges back.

The order of calls in `start` and `tidy` is what makes a crash between any two of them harmless:

1. staging file created, written, synced     a crash leaves a staging file, which is never read
2. renamed to its name, directory synced     from here on it is the newest segment
3. superseded files unlinked, older segments renamed to their sealed names, directory synced
                                             all can be repeated: recovery goes by the headers

The last step is done before the log is used: from then on, a directory whose newest segment has a
sealed name has lost one.

Only step 1 needs a free file descriptor, since `changing_names` keeps the directory open.

On NFS, all locks of a machine end together with its lease, and only the writes to a locked file
fail then. So each segment is locked, which costs an append nothing. A segment that is started after
the loss would get a valid lock, so step 1 also checks the lock of the directory.
"""

from __future__ import annotations

from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Final

from vaylix_storage._vfs import lock_file, open_directory
from vaylix_storage.errors import (
    CorruptionError,
    FileSystemError,
    StorageError,
    file_errors,
    lacks_descriptors,
)
from vaylix_storage.format._segment_format import SegmentCipher, encode_body, parse_body
from vaylix_storage.format._segment_parts import FormatError, Predecessor, SegmentHeader
from vaylix_storage.log._catalog import (
    STAGING_NAME,
    SegmentInfo,
    active_name,
    closed_name,
    sealed_name,
)
from vaylix_storage.log._segment import FramePosition, FrameReader, SegmentWriter
from vaylix_storage.log._sparse_index import build_index

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from pathlib import Path

    from vaylix_storage._vfs import File, Vfs
    from vaylix_storage.format._batch import Batch, HardState
    from vaylix_storage.keys._keyring import Keyring


_SALT_BYTES: Final = 32


class LogUnchangedError(OSError):
    """A change of the log could not be prepared. No live file has changed."""


class SegmentFiles:
    """Makes, names and reads the segments of one directory. All methods raise OSError."""

    __slots__ = (
        "_check_lock",
        "_directory",
        "_keyring",
        "_next_number",
        "_open_directory",
        "_random_bytes",
        "_timeline",
        "_vfs",
        "removed_term",
    )

    def __init__(
        self,
        directory: Path,
        *,
        vfs: Vfs,
        keyring: Keyring,
        timeline: bytes,
        random_bytes: Callable[[int], bytes],
        next_number: int,
        check_lock: Callable[[], None],
    ) -> None:
        self._check_lock = check_lock
        self._directory = directory
        self._vfs = vfs
        self._keyring = keyring
        self._timeline = timeline
        # Index and term of the last entry that was removed without recovery having read it.
        self.removed_term: tuple[int, int] | None = None
        self._random_bytes = random_bytes
        self._next_number = next_number
        self._open_directory: File | None = None

    @contextmanager
    def changing_names(self) -> Iterator[None]:
        """Keep the directory open around `start` and `tidy`. Raises LogUnchangedError.

        A name that has changed must be synced, even if another thread takes the last descriptor.
        The directory is closed in between, since a process may have hundreds of logs.
        """
        try:
            directory = open_directory(self._vfs, self._directory)
        except OSError as error:
            raise LogUnchangedError(error.errno, error.strerror) from error
        outer, self._open_directory = self._open_directory, directory
        try:
            yield
        finally:
            self._open_directory = outer
            if directory is not None:
                directory.close()

    def start(
        self,
        predecessor: SegmentInfo | Predecessor | None,
        first_index: int,
        hard_state: HardState,
        carried: Iterable[Sequence[Batch]],
    ) -> tuple[SegmentInfo, SegmentWriter]:
        """Start a segment that holds the frames to be carried over and the hard state.

        When this returns, the segment is on the disk and its predecessor is valid up to its `end`.
        Raises LogUnchangedError as long as that may be tried again.
        """
        header = SegmentHeader(
            self._next_number,
            first_index,
            self._timeline,
            self._keyring.active_key_id,
            self._random_bytes(_SALT_BYTES),
            _as_predecessor(predecessor) if isinstance(predecessor, SegmentInfo) else predecessor,
        )
        cipher = SegmentCipher(self._keyring.key(header.key_id), header.salt)
        path = self._directory / active_name(first_index)
        staging = self._directory / STAGING_NAME
        file: File | None = None
        try:
            if self._vfs.exists(staging):
                self._vfs.unlink(staging)
            file = self._vfs.create(staging)
            lock_file(file)
            self._check_lock()
            writer = SegmentWriter(file, header, cipher)
            info = SegmentInfo(path, header, cipher, writer.position)
            self._fill(info, writer, hard_state, carried)
            writer.sync()
        except (OSError, StorageError) as error:
            if file is not None:
                file.close()
                with suppress(OSError):
                    self._vfs.unlink(staging)
            if isinstance(error, StorageError):
                raise
            raise LogUnchangedError(error.errno, error.strerror) from error
        self._next_number += 1
        self._vfs.rename(staging, path)
        self._sync_names()
        return info, writer

    def _fill(
        self,
        info: SegmentInfo,
        writer: SegmentWriter,
        hard_state: HardState,
        carried: Iterable[Sequence[Batch]],
    ) -> None:
        """Write what every segment begins with: carried frames, then one with the hard state.

        The carried frames are synced first, so that the last frame can prove it.
        """
        start = writer.position
        for batches in carried:
            writer.append(encode_body(batches))
            info.extend(start, writer.position, batches)
            start = writer.position
        if info.has_entries:
            writer.sync()
        writer.append(encode_body((), hard_state))
        info.extend(start, writer.position, ())

    def tidy(self, sealed: Iterable[SegmentInfo], superseded: Iterable[Path], newest: Path) -> None:
        """Remove superseded files, and give older segments their sealed names."""
        for path in superseded:
            if path != newest and self._vfs.exists(path):
                self._vfs.unlink(path)
        for info in sealed:
            self._rename(info, sealed_name(info.first_index, info.last_index))
        self._sync_names()

    def remove(self, sealed: list[SegmentInfo], count: int) -> None:
        """Remove the oldest segments from the list and, durably, from the disk.

        Raises LogUnchangedError as long as that may be tried again.
        """
        # Before the directory takes a descriptor, which may be the last free one.
        last_term = self._last_term(sealed[count - 1], sealed[count:])
        with self.changing_names():
            self.removed_term = last_term or self.removed_term
            for _ in range(count):
                self._vfs.unlink(sealed.pop(0).path)
                self._sync_names()

    def name_closed(self, info: SegmentInfo) -> None:
        """Give the last segment the name of a clean stop; durably, if a descriptor is free."""
        self._rename(info, closed_name(info.first_index, info.last_index))
        try:
            self._sync_names()
        except OSError as error:
            # A power cut may undo the rename, which is as harmless as a crash before it.
            if not lacks_descriptors(error):
                raise

    def _sync_names(self) -> None:
        try:
            self._vfs.sync_directory(self._directory)
        except OSError as error:
            if self._open_directory is None or not lacks_descriptors(error):
                raise
            # No sync has begun, so this is not the retry of a failed one.
            self._open_directory.sync()

    def _rename(self, info: SegmentInfo, name: str) -> None:
        path = self._directory / name
        if path != info.path:
            self._vfs.rename(info.path, path)
            info.path = path

    def _open(self, info: SegmentInfo) -> File:
        try:
            return self._vfs.open(info.path)
        except FileNotFoundError:
            # Another thread may just have sealed the segment.
            sealed = self._directory / sealed_name(info.first_index, info.last_index)
            if not self._vfs.exists(sealed):
                raise
        return self._vfs.open(sealed)

    def load_marks(self, info: SegmentInfo) -> None:
        """Build the sparse index of a segment that lacks it. Raises FileSystemError."""
        if not info.has_marks:
            with file_errors("cannot be read", info.path), closing(self._open(info)) as file:
                build_index(info, file)

    def _last_term(self, info: SegmentInfo, later: Sequence[SegmentInfo]) -> tuple[int, int] | None:
        """Return index and term of the last entry of a skipped segment, unless it is damaged."""
        if info.is_skipped:
            with suppress(CorruptionError, FileSystemError):
                term = self._read_term(info, info.first_index)
                # Terms never fall, so two equal ones save the pass over the file.
                if not later or term != self._read_term(later[0], later[0].first_index):
                    self.load_marks(info)
                    term = self._read_term(info, info.last_index)
                return info.last_index, term
        return None

    def _read_term(self, info: SegmentInfo, index: int) -> int:
        frames = self.read_frames(info, info.mark_before(index).position, info.end)
        return next(
            batch.term for _, _, batches in frames for batch in batches if batch.last_index >= index
        )

    def read_frames(
        self, info: SegmentInfo, start: FramePosition, end: FramePosition
    ) -> Iterator[tuple[FramePosition, FramePosition, tuple[Batch, ...]]]:
        """Yield start, end and batches of the frames between two positions; holds one buffer."""
        with file_errors("cannot be read", info.path), closing(self._open(info)) as file:
            reader = FrameReader(file, info.cipher, start, end.offset)
            while (frame := reader.next_frame()) is not None:
                try:
                    batches = parse_body(frame.body).batches
                except FormatError as error:
                    raise _corrupt(info.path, frame.position.offset, str(error)) from error
                yield frame.position, frame.end, batches
            # The number of frames is unknown if recovery has skipped them.
            if (reader.position.offset, reader.position.previous_tag) != (
                end.offset,
                end.previous_tag,
            ):
                reason = reader.damage or "the segment has changed since it was opened"
                raise _corrupt(info.path, reader.position.offset, reason)


def _as_predecessor(info: SegmentInfo) -> Predecessor:
    return Predecessor(info.header.number, info.end.offset, info.end.previous_tag)


def _corrupt(path: Path, offset: int, reason: str) -> CorruptionError:
    return CorruptionError(
        reason, path=path, offset=offset, remedy="stop this node and verify its storage"
    )
