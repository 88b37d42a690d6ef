"""Backup files: where they may be, and how they are made durable.

Paths are validated before anything is touched. A dump is written under a temporary name, synced and
renamed, so a file with its name is always whole. Its sidecar follows it; the old one is removed
first. So a crash leaves the old dump or the new one, with the sidecar that belongs to it or with
none, never with one of the other. A lock file keeps other processes from writing the same name
meanwhile; on a file system without locks, only the writers of one `BackupDirectory` are kept apart.

RESTORE FROM, RESTORE CHECK FROM and BACKUP VERIFY FROM are the server's commands that read a dump
from a file.
"""

from __future__ import annotations

import errno
import os
import re
from codecs import getincrementaldecoder
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from hashlib import sha256
from threading import Lock
from typing import TYPE_CHECKING, Final

from vaylix_storage._text import as_utf8
from vaylix_storage._vfs import NO_SPACE, create_file, hold_lock_file
from vaylix_storage.errors import (
    BackupError,
    BackupFileError,
    BackupFormatError,
    BackupNameError,
    BackupPathError,
    BackupVerificationError,
    ForeignBackupError,
)
from vaylix_storage.logical_backup._checked_dump import CheckedDump
from vaylix_storage.logical_backup._document import DUMP_HEAD, sidecar_of
from vaylix_storage.logical_backup._parser import describe, parse_document, verify_document
from vaylix_storage.logical_backup._sidecar import SIDECAR_SUFFIX, Sidecar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from vaylix_storage._vfs import File, Vfs
    from vaylix_storage.logical_backup._document import BackupDocument, DocumentWriter, EntryLimits
    from vaylix_storage.logical_backup._parser import VerifyReport


_TOKEN_BYTES: Final = 8
# The end of the name of a file until it is whole; no other file has such a name.
STAGING: Final = re.compile(r"\.[0-9a-f]{16}\.tmp\Z")
# The lock file has such a name, too, so that no dump can take it.
_LOCK_TOKEN: Final = "f" * 2 * _TOKEN_BYTES
_UNDER_WAY: Final = "another backup to this file is under way"
# PATH_MAX of Linux. Resolving a path costs memory for each of its parts.
_PATH_LENGTH_MAX: Final = 4095
_SIDECAR_BYTES_MAX: Final = 64 * 1024
_DECODED_BYTES: Final = 1024 * 1024
_BLOCK_BYTES: Final = 64 * 1024
# Synced chunk by chunk: a sync of a log meanwhile would have to wait for all that has piled up.
_SYNC_BYTES: Final = 1024 * 1024


class BackupDirectory:
    """A directory for dumps. Paths that lead outside of it are refused.

    It need not exist before the first file is written. Methods may be called by any thread.

    In all methods, `text` is the path of a dump, either absolute or relative to this directory.
    """

    __slots__ = ("_base", "_claimed", "_lock", "_random_bytes", "_vfs")

    def __init__(
        self, base: Path, *, vfs: Vfs, random_bytes: Callable[[int], bytes] = os.urandom
    ) -> None:
        self._base = base
        self._vfs = vfs
        self._random_bytes = random_bytes
        # Dumps that are being written.
        self._claimed: set[Path] = set()
        self._lock = Lock()

    # Paths

    def resolve_for_reading(self, text: str) -> Path:
        """Return the resolved path of the existing dump `text`.

        Raises BackupPathError if the path leads outside this directory, and BackupFileError if the
        file is missing.
        """
        path = self._locate(text)
        with _as_backup_error(path):
            path = self._vfs.resolve(path)
            if not self._vfs.exists(path):
                raise BackupFileError("No such file or directory (os error 2)", path=path)
        self._require_inside(path, text)
        return path

    def resolve_for_writing(self, text: str) -> Path:
        """Return where the dump with the path `text` would be written. Creates nothing.

        Raises BackupPathError for a path outside, and for a symbolic link in the place of the dump
        or of its sidecar; BackupNameError for a URL, and for the name of a sidecar or of an
        unfinished dump.
        """
        if "://" in text:
            # Any part of a URL can be a secret, so the error has none of it.
            raise BackupNameError(
                "a dump is a file in the backup directory, so its name cannot be a URL; give a "
                "file name, and copy the file with another program"
            )
        path = self._locate(text)
        if STAGING.search(path.name):
            raise BackupNameError(
                f"the name {path.name} is kept for unfinished backups",
                path=path,
                remedy="choose a name that does not end in .tmp",
            )
        if path.name.endswith(SIDECAR_SUFFIX):
            raise BackupNameError(
                f"the name {path.name} is kept for the manifest of a backup",
                path=path,
                remedy=f"choose a name that does not end in {SIDECAR_SUFFIX}",
            )
        with _as_backup_error(path):
            parent = self._vfs.resolve(path.parent)
            self._require_inside(parent, text)
            path = parent / path.name
            for target in (path, _sidecar_path(path)):
                if self._vfs.resolve(target) != target:
                    raise BackupPathError(text)
        return path

    def _locate(self, text: str) -> Path:
        if len(text) > _PATH_LENGTH_MAX:
            raise BackupNameError(
                f"a path of {len(text)} characters is too long for a file",
                remedy=f"choose one of at most {_PATH_LENGTH_MAX}",
            )
        path = self._base / text
        if not text or "\0" in text or ".." in text.split("/") or path == self._base:
            raise BackupPathError(text)
        return path

    def _require_inside(self, path: Path, text: str) -> None:
        if not path.is_relative_to(self._vfs.resolve(self._base)):
            raise BackupPathError(text)

    # Reading

    def measure(self, text: str) -> tuple[int, int]:
        """Return a dump's size in bytes, and its number of entries.

        Raises what `resolve_for_reading` raises, and BackupFileError.

        The number comes from the sidecar. It is 0 if that is missing, malformed or states another
        size.
        """
        path = self.resolve_for_reading(text)
        with self._opened(path) as file:
            size = file.size()
        with suppress(BackupVerificationError):
            sidecar = Sidecar.parse(self._read_sidecar(path, text) or b"")
            return size, sidecar.entry_count if sidecar.byte_len == size else 0
        return size, 0

    def read_checked(self, text: str) -> BackupDocument:
        """Read a dump for RESTORE FROM or RESTORE CHECK FROM; a sidecar, if any, must match.

        Raises what `resolve_for_reading` and `parse_document` raise, BackupFileError, and
        BackupVerificationError.
        """
        path = self.resolve_for_reading(text)
        data = self._read_dump(path)
        with _naming(path):
            document = parse_document(data)
        sidecar = self._read_sidecar(path, text)
        if sidecar is not None:
            actual = describe(data, document.header, len(document.entries))
            with _naming(path):
                Sidecar.parse(sidecar).verify(actual)
        return document

    def read_in_blocks(self, text: str, now_ms: int, limits: EntryLimits) -> CheckedDump | None:
        """Do as `read_checked`, in bounded memory: the result reads the file again for its entries.

        Return None for a dump of up to 1 MiB, or whose JSON is not formatted exactly as
        `DocumentWriter` does it. Use `read_checked` then.
        """
        checked = self._check_in_blocks(text, now_ms, limits, BackupFormatError)
        return checked and checked[0]

    def verify(self, text: str, now_ms: int, limits: EntryLimits | None = None) -> VerifyReport:
        """Verify a dump that must have a sidecar, for VERIFY FROM.

        Raises what `resolve_for_reading` and `verify_document` raise, and BackupFileError.
        """
        path = self.resolve_for_reading(text)
        data = self._read_dump(path)
        sidecar = self._read_sidecar(path, text)
        if sidecar is None:
            raise BackupFileError(
                "No such file or directory (os error 2)", path=_sidecar_path(path)
            )
        with _naming(path):
            return verify_document(data, now_ms, sidecar, limits)

    def verify_in_blocks(self, text: str, now_ms: int, limits: EntryLimits) -> VerifyReport | None:
        """Do as `verify`, in bounded memory. Return None for a dump that only `verify` can judge.

        Such a dump has at most 1 MiB, or no sidecar, or JSON that is not formatted exactly as
        `DocumentWriter` does it.
        """
        path = self.resolve_for_reading(text)
        if self._read_sidecar(path, text) is None:
            return None
        checked = self._check_in_blocks(text, now_ms, limits, BackupVerificationError)
        return checked and replace(checked[0], has_checksum=True).report(checked[1])

    def _check_in_blocks(
        self, text: str, now_ms: int, limits: EntryLimits, cut_off: type[BackupError]
    ) -> tuple[CheckedDump, str] | None:
        """Return a large dump that fits its sidecar, if it has one, and the digest of the file."""
        path = self.resolve_for_reading(text)
        with self._opened(path) as file:
            size = file.size()
        if size <= _DECODED_BYTES:
            return None
        sidecar = self._read_sidecar(path, text)
        digest = sha256()

        def blocks(is_first: bool) -> Iterator[bytes]:  # noqa: FBT001
            with self._opened(path) as file:
                for offset in range(0, file.size(), _BLOCK_BYTES):
                    block = file.read_at(offset, _BLOCK_BYTES)
                    digest.update(block if is_first else b"")
                    yield block

        with _naming(path):
            if (dump := CheckedDump.of_blocks(blocks, now_ms, limits, cut_off, path)) is None:
                return None
            if sidecar is not None:
                actual = sidecar_of(dump.header, dump.tally.entry_count, size, digest.hexdigest())
                Sidecar.parse(sidecar).verify(actual)
        return dump, digest.hexdigest()

    def _read_dump(self, path: Path) -> bytes:
        data = self._read(path)
        decoder = getincrementaldecoder("utf-8")()
        try:
            text = as_utf8(data)
            for start in range(0, len(text), _DECODED_BYTES):
                decoder.decode(text[start : start + _DECODED_BYTES])
            decoder.decode(b"", final=True)
        except UnicodeDecodeError as error:
            reason = "stream did not contain valid UTF-8; if the dump is compressed, unpack it"
            raise BackupFileError(reason, path=path) from error
        return data

    def _read_sidecar(self, path: Path, text: str) -> bytes | None:
        with _as_backup_error(path):
            sidecar_path = self._vfs.resolve(_sidecar_path(path))
            if not self._vfs.exists(sidecar_path):
                return None
        self._require_inside(sidecar_path, text)
        return self._read(sidecar_path, _SIDECAR_BYTES_MAX)

    def _read(self, path: Path, bytes_max: int | None = None) -> bytes:
        with self._opened(path) as file:
            size = file.size()
            return file.read_at(0, size if bytes_max is None else min(size, bytes_max))

    @contextmanager
    def _opened(self, path: Path) -> Iterator[File]:
        with _as_backup_error(path):
            # Opening anything else, such as a pipe, could wait for ever.
            if path.name not in self._vfs.list_directory(path.parent):
                raise BackupFileError("not a regular file", path=path)
            with closing(self._vfs.open(path)) as file:
                yield file

    # Writing

    def create(self, text: str, *, owner: str | None = None) -> BackupFile:
        """Begin to write a dump, which has a temporary name until `BackupFile.commit`.

        If `owner`, a node id, is given, an existing file is refused if it is no dump, or if its
        sidecar does not name that node. Raises what `resolve_for_writing` raises,
        ForeignBackupError, and BackupFileError.

        A dump without a sidecar, as a crash can leave it, is replaced regardless of `owner`.
        """
        path = self.resolve_for_writing(text)
        with _as_backup_error(path):
            self._vfs.make_directory(path.parent)
        release = self._claim(path)
        try:
            with _as_backup_error(path):
                self._prepare(path, text)
                self._require_own(path, owner)
                token = self._random_bytes(_TOKEN_BYTES).hex()
                return BackupFile(path, token, vfs=self._vfs, release=release)
        except BaseException:
            release()
            raise

    def write(self, text: str, writer: DocumentWriter, pieces: Iterable[bytes]) -> Path:
        """Write a dump and its sidecar; return the dump's path.

        `pieces` must yield, in order, the bytes that `begin`, `feed` and `end` of `writer` return.
        """
        file = self.create(text, owner=writer.source_node_id)
        try:
            for piece in pieces:
                file.append(piece)
            # Another process, or another store, may have finished one meanwhile.
            with _as_backup_error(file.path):
                self._require_own(file.path, writer.source_node_id)
            file.commit(writer.sidecar())
        except BaseException:
            file.abandon()
            raise
        return file.path

    def remove(self, text: str, sidecar: Sidecar) -> bool:
        """Remove a dump and its sidecar, if it is still the dump that `sidecar` describes.

        Nothing is removed while a new dump is being written under that name.

        Return whether this call has removed both files. Raises OSError, and what
        `resolve_for_writing` raises.
        """
        path = self.resolve_for_writing(text)
        try:
            release = self._claim(path)
        except BackupFileError as error:
            if error.reason == _UNDER_WAY:
                return False
            if not isinstance(cause := error.__cause__, OSError) or cause.errno not in NO_SPACE:
                raise
            # A disk without room for the lock file needs the removal most.
            release = None
        try:
            if Sidecar.parse(self._read_sidecar(path, text) or b"") != sidecar:
                return False
            self._vfs.unlink(path)
            self._vfs.unlink(_sidecar_path(path))
        except (BackupVerificationError, FileNotFoundError):
            return False
        finally:
            if release is not None:
                release()
        return True

    def _claim(self, path: Path) -> Callable[[], None]:
        """Reserve the path of a dump for one writer; return the function that releases it."""
        with self._lock:
            if path in self._claimed:
                raise BackupFileError(_UNDER_WAY, path=path)
            with _as_backup_error(path):
                try:
                    unlock = hold_lock_file(self._vfs, _lock_path(path))
                except BlockingIOError:
                    raise BackupFileError(_UNDER_WAY, path=path) from None
            self._claimed.add(path)

        def release() -> None:
            with self._lock:
                unlock()
                self._claimed.discard(path)

        return release

    def _require_own(self, path: Path, owner: str | None) -> None:
        """Refuse to replace what is not known to be a dump of `owner`, if any, and its sidecar.

        A crash can have left a dump without a sidecar, whose owner is then unknown.
        """
        if owner is None:
            return
        sidecar_path = _sidecar_path(path)
        if self._vfs.exists(path) and not self._read(path, len(DUMP_HEAD)).startswith(DUMP_HEAD):
            raise _foreign(path)
        if self._vfs.exists(sidecar_path):
            try:
                sidecar = Sidecar.parse(self._read(sidecar_path, _SIDECAR_BYTES_MAX))
            except BackupVerificationError as error:
                raise _foreign(sidecar_path) from error
            if sidecar.source_node_id != owner:
                raise _foreign(path)

    def _prepare(self, path: Path, text: str) -> None:
        """Refuse to replace what is no file, and remove what crashes have left of this one."""
        if self.resolve_for_writing(text) != path:
            # A directory was changed into a link in the meantime.
            raise BackupPathError(text)
        names = self._vfs.list_directory(path.parent)
        for target in (path, _sidecar_path(path)):
            if target.name not in names and self._vfs.exists(target):
                raise BackupFileError("not a regular file", path=target)
        for name in names:
            stem = STAGING.sub("", name)
            if name not in {stem, _lock_path(path).name} and stem in {
                path.name,
                _sidecar_path(path).name,
            }:
                self._vfs.unlink(path.with_name(name))


class BackupFile:
    """A dump that is being written; end it with `commit` or `abandon`. One thread at a time."""

    def __init__(self, path: Path, token: str, *, vfs: Vfs, release: Callable[[], None]) -> None:
        """For `BackupDirectory.create` only; `token` keeps the temporary names apart."""
        self.path = path
        self._vfs = vfs
        self._release = release
        self._staging = path.with_name(f"{path.name}.{token}.tmp")
        self._sidecar_staging = path.with_name(f"{_sidecar_path(path).name}.{token}.tmp")
        self._size = self._synced_bytes = 0
        self._is_ended = False
        self._file: File | None = vfs.create(self._staging)

    def append(self, piece: bytes) -> None:
        """Write the next bytes. Raises BackupFileError."""
        assert self._file is not None
        if piece:
            with _as_backup_error(self.path):
                self._file.write_at(self._size, piece)
                self._size += len(piece)
                if self._size - self._synced_bytes >= _SYNC_BYTES:
                    self._file.sync()
                    self._synced_bytes = self._size

    def commit(self, sidecar: Sidecar) -> None:
        """Give the dump its final name, and write `sidecar` to `NAME.manifest.json` beside it.

        When this returns, both files are on the disk. If it raises BackupFileError, any file with
        the final name is a whole dump: the earlier one or the new one.
        """
        assert self._file is not None
        vfs, sidecar_path = self._vfs, _sidecar_path(self.path)
        try:
            with _as_backup_error(self.path):
                self._file.sync()
                self._close()
                create_file(vfs, self._sidecar_staging, sidecar.encode())
                if vfs.exists(sidecar_path):
                    vfs.unlink(sidecar_path)
                    vfs.sync_directory(self.path.parent)
                vfs.rename(self._staging, self.path)
                # A sidecar must not reach the disk before what it describes.
                vfs.sync_directory(self.path.parent)
                vfs.rename(self._sidecar_staging, sidecar_path)
                vfs.sync_directory(self.path.parent)
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Remove the temporary files; allowed at any time, any number of times."""
        if self._is_ended:
            return
        self._is_ended = True
        with suppress(OSError):
            self._close()
        for staging in (self._staging, self._sidecar_staging):
            with suppress(OSError):
                if self._vfs.exists(staging):
                    self._vfs.unlink(staging)
        self._release()

    def _close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()


def _foreign(path: Path) -> ForeignBackupError:
    return ForeignBackupError(
        "this is no earlier backup of this store, and is not replaced",
        path=path,
        remedy="choose another path, or move the file away, and its manifest",
    )


def _lock_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.{_LOCK_TOKEN}.tmp")


def _sidecar_path(path: Path) -> Path:
    return path.with_name(path.name + SIDECAR_SUFFIX)


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Add the path of the file to an error about its document."""
    try:
        yield
    except BackupError as error:
        error.path = error.path or path
        raise


@contextmanager
def _as_backup_error(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        reason = f"{error.strerror or error} (os error {error.errno or 0})"
        if error.errno == errno.EACCES:
            # Clients get only the reason.
            reason += (
                f" for {error.filename or path}; give user {os.geteuid()}, who runs this process, "
                "access to it and to its directory, for example with chown"
            )
        raise BackupFileError(reason, path=path) from error
