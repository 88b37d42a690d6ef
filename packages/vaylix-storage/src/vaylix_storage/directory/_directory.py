"""The data directory: its lock, its identity, and what is kept where.

    LOCK          held with flock while a process uses the directory
    node.json     identity: format, cluster id, node id, timeline; made once, kept
    keyring.bin   the storage keys, wrapped
    wal/          the segments of the log
    wal.begun     there has been a log: from then on, one that is missing is lost

`node.json` is the first file that is made. A directory without it that holds files of an older
format, or anything that is not ours, is refused before anything is created in it.

The *timeline* is an id that all log files and snapshots of a directory carry; a restored directory
gets a new one.
"""

from __future__ import annotations

import os
import zlib
from typing import TYPE_CHECKING, Annotated, Final, Self

import msgspec

from vaylix_storage._names import (
    IDENTITY_NAME,
    KEYRING_NAME,
    LOG_BEGUN_NAME,
    MANIFEST_NAME,
    SEGMENT_SUFFIX,
    SNAPSHOT_SUFFIX,
    SNAPSHOTS_NAME,
)
from vaylix_storage._vfs import Lock, Vfs, check_lock, create_file_durably, read_file
from vaylix_storage.directory._staging import migrate_command, refuse_unfinished
from vaylix_storage.directory._vacancy import content_names, list_names
from vaylix_storage.errors import (
    CorruptionError,
    DirectoryLockedError,
    ForeignFormatError,
    KeyringError,
    MigrationRequiredError,
    file_errors,
)
from vaylix_storage.keys._keyring import KEYRING_MAGIC, Keyring
from vaylix_storage.keys._keyring_changes import settle_keyring

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from vaylix_storage.keys._key_providers import KeyProvider


_FORMAT_VERSION: Final = 4
_ID_BYTES: Final = 16
_IDENTITY_BYTES_MAX: Final = 64 * 1024
# Any of these without node.json means a directory of format 3 or older.
_OLDER_FORMAT_NAMES: Final = frozenset(
    {
        "auth.bin",
        "cluster-state.json",
        KEYRING_NAME,
        "manifest.bin",
        "snapshot.bin",
        "wal.log",
    }
)
# What may be there before the first start: what an interrupted one has left, what was put there for
# it, and what a fresh volume holds.
_EARLY_NAMES: Final = frozenset(
    {
        f"{IDENTITY_NAME}.tmp",
        "audit.log",
        "backups",
        "lost+found",
        "maintenance.mode",
        # Whoever starts the server may redirect its output there, as the load generator does.
        "stderr.log",
        "stdout.log",
        "storage-backend",
        "storage.key",
        "storage.key.new",
        "storage.key.tmp",
    }
)
_HexId = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]


class NodeIdentity(msgspec.Struct, frozen=True):
    """The identity of a data directory; ids are 32 hexadecimal digits.

    `timeline` names the history of the log: a restore begins a new one.
    """

    format: int
    cluster_id: _HexId
    node_id: _HexId
    timeline: _HexId


class _IdentityFile(NodeIdentity, frozen=True):
    """The content of `node.json`.

    The checksum is the CRC-32 of format, cluster id, node id and timeline, each followed by a line
    end. It is always written, but a file without one is accepted.
    """

    checksum: str | None = None


_DECODE_FILE: Final = msgspec.json.Decoder(_IdentityFile).decode


class DataDirectory:
    """An open, locked data directory. Close it only after the log in it is closed."""

    __slots__ = ("_lock", "_vfs", "identity", "path")

    def __init__(self, path: Path, vfs: Vfs, lock: Lock, identity: NodeIdentity) -> None:
        self.path = path
        self.identity = identity
        self._vfs = vfs
        self._lock = lock

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        vfs: Vfs,
        random_bytes: Callable[[int], bytes] = os.urandom,
        is_being_built: bool = False,
        known: Iterable[Path] = (),
    ) -> Self:
        """Lock the directory, and create it and its identity if it is new.

        `known` are paths that a new directory may already hold, such as a key file.

        Raises MigrationRequiredError for a directory of an older format, or where the migration of
        one was interrupted, ForeignFormatError for one that is neither empty nor a Vaylix
        directory, CorruptionError for one that has lost its identity, DirectoryLockedError for one
        in use, and FileSystemError for one whose restore or copy is unfinished, unless the caller
        is building it and sets `is_being_built`. None of these changes anything.
        """
        with file_errors("cannot open the data directory", path):
            if not is_being_built:
                refuse_unfinished(path, vfs)
            try:
                _refuse_older_format(path, vfs)
                if not is_being_built:
                    _refuse_foreign(path, vfs, known)
            except (CorruptionError, ForeignFormatError, MigrationRequiredError):
                # The lock is not held yet: another process may just have created the directory.
                if not vfs.exists(path / IDENTITY_NAME):
                    raise
            vfs.make_directory(path)
            lock = lock_directory(path / "LOCK", vfs)
        try:
            return cls(path, vfs, lock, _load_or_create_identity(path, vfs, random_bytes))
        except BaseException:
            lock.release()
            raise

    @property
    def wal_path(self) -> Path:
        """The directory of the log."""
        return self.path / "wal"

    @property
    def timeline(self) -> bytes:
        """The id of this directory's timeline as bytes, for `LogOptions`."""
        return bytes.fromhex(self.identity.timeline)

    def open_keyring(
        self,
        provider: KeyProvider,
        *,
        created_at_ms: int,
        random_bytes: Callable[[int], bytes] = os.urandom,
        settle: bool = True,
    ) -> Keyring:
        """Load the keyring, or create it in a directory without data.

        With `settle=False`, call `settle_keyring` before you encrypt anything with the keys.

        Raises KeyringError when the keyring is lost or the wrapping key is wrong. A lost keyring
        is never replaced: that would hide the loss behind a fresh, useless one.
        """
        path = self.path / KEYRING_NAME
        with file_errors("cannot read the data directory", path):
            is_new = not self._vfs.exists(path)
            has_data = is_new and (self.log_has_begun or _has_segments(self.wal_path, self._vfs))
        if has_data:
            raise KeyringError(
                "the keyring is missing, but the directory holds encrypted data",
                path=path,
                remedy="restore keyring.bin from a copy; without it the data cannot be read",
            )
        if not is_new:
            keyring = Keyring.load(path, vfs=self._vfs, provider=provider)
            if settle:
                self.settle_keyring(keyring)
            return keyring
        return Keyring.create(
            path,
            vfs=self._vfs,
            provider=provider,
            created_at_ms=created_at_ms,
            random_bytes=random_bytes,
        )

    def settle_keyring(self, keyring: Keyring) -> None:
        """Make sure that the keyring is durable before its keys encrypt anything.

        A rotation, which adds a storage key, can be interrupted. It may then have left a keyring
        that is readable but not synced. A keyring with a single key is left as it is.
        """
        if len(keyring.keys) > 1:
            settle_keyring(self.path / KEYRING_NAME, vfs=self._vfs)

    @property
    def log_has_begun(self) -> bool:
        """Whether `mark_log_begun` was ever called for this directory, by any process.

        If so, a missing log means lost data, and not a new directory.
        """
        return has_log_begun(self.path, self._vfs)

    def mark_log_begun(self) -> None:
        """Create the marker file `wal.begun`; call this once `Log.open` has returned."""
        path = self.path / LOG_BEGUN_NAME
        with file_errors("cannot write", path):
            if not self._vfs.exists(path):
                create_file_durably(self._vfs, path, b"the log in wal/ has begun\n")

    def check_lock(self) -> None:
        """Raise OSError if the lock was lost, as on NFS at the end of its lease."""
        check_lock(self._lock)

    def close(self) -> None:
        """Release the lock."""
        self._lock.release()


def has_log_begun(path: Path, vfs: Vfs) -> bool:
    """Return whether there has been a log in a finished directory; OSError.

    Its mark says so, and so does what comes after it: a manifest, and any snapshot, whether it is
    committed or a leftover of a crash.
    """
    if vfs.exists(path / LOG_BEGUN_NAME) or vfs.exists(path / MANIFEST_NAME):
        return True
    snapshots = path / SNAPSHOTS_NAME
    names = vfs.list_directory(snapshots) if vfs.is_directory(snapshots) else []
    return any(name.removesuffix(".tmp").endswith(SNAPSHOT_SUFFIX) for name in names)


def older_format_names(path: Path, vfs: Vfs) -> list[str]:
    """Return what shows that a directory is of format 3 or older: nothing, if it is not.

    Raises CorruptionError for a directory of this format without its identity, and OSError.
    """
    if not vfs.exists(path) or vfs.exists(path / IDENTITY_NAME):
        return []
    if _has_data_of_this_format(path, vfs):
        raise CorruptionError(
            f"{IDENTITY_NAME} is missing",
            path=path / IDENTITY_NAME,
            offset=0,
            remedy="restore node.json from a copy",
        )
    found = sorted(_OLDER_FORMAT_NAMES.intersection(vfs.list_directory(path)))
    if not found and _has_segments(path / "wal", vfs):
        found = ["wal"]
    return found


def _refuse_older_format(path: Path, vfs: Vfs) -> None:
    found = older_format_names(path, vfs)
    if found:
        raise MigrationRequiredError(
            f"the directory holds {', '.join(found)} but no {IDENTITY_NAME}, so it belongs to "
            "storage format 3 or older",
            path=path,
            remedy=f"convert it with `{migrate_command(path)}`; the original is kept",
        )


def _refuse_foreign(path: Path, vfs: Vfs, known: Iterable[Path]) -> None:
    if not vfs.exists(path) or vfs.exists(path / IDENTITY_NAME):
        return
    root = vfs.resolve(path)
    inside = [real.relative_to(root) for real in map(vfs.resolve, known) if _is_below(real, root)]
    allowed = _EARLY_NAMES.union(real.parts[0] for real in inside)
    foreign = content_names(path, vfs) - allowed
    if foreign:
        shown = list_names(foreign)
        raise ForeignFormatError(
            f"this is no data directory of Vaylix: it holds {shown}, but no {IDENTITY_NAME}",
            path=path,
            remedy="choose another directory, or an empty one",
        )


def _is_below(path: Path, root: Path) -> bool:
    return path != root and path.is_relative_to(root)


def _has_data_of_this_format(path: Path, vfs: Vfs) -> bool:
    """Return whether a file exists that is created only after the identity."""
    if _has_keyring_of_this_format(path / KEYRING_NAME, vfs):
        return True
    # A manifest was called so by the older formats, too.
    return not vfs.exists(path / MANIFEST_NAME) and has_log_begun(path, vfs)


def _has_keyring_of_this_format(path: Path, vfs: Vfs) -> bool:
    if not vfs.exists(path):
        return False
    return read_file(vfs, path, len(KEYRING_MAGIC)) == KEYRING_MAGIC


def _has_segments(wal_path: Path, vfs: Vfs) -> bool:
    if not vfs.exists(wal_path):
        return False
    return any(name.endswith(SEGMENT_SUFFIX) for name in vfs.list_directory(wal_path))


def lock_directory(path: Path, vfs: Vfs) -> Lock:
    """Take the lock of a data directory by the path of its lock file.

    Raises DirectoryLockedError, and OSError.
    """
    try:
        return vfs.lock(path)
    except BlockingIOError as error:
        raise DirectoryLockedError(
            "another process, or this one, has this data directory open",
            path=path,
            remedy="stop or close what uses it, or choose another directory",
        ) from error


def read_identity(path: Path, vfs: Vfs) -> NodeIdentity:
    """Return the identity of a data directory, and change nothing.

    Raises CorruptionError, ForeignFormatError for another format, and OSError.
    """
    content = read_file(vfs, path / IDENTITY_NAME, _IDENTITY_BYTES_MAX)
    return _parse_identity(content, path / IDENTITY_NAME)


def _load_or_create_identity(
    path: Path, vfs: Vfs, random_bytes: Callable[[int], bytes]
) -> NodeIdentity:
    file_path = path / IDENTITY_NAME
    with file_errors("cannot read or write", file_path):
        if vfs.exists(file_path):
            # A start that was killed may have left names here that are not on the disk yet.
            vfs.sync_directory(path)
            return read_identity(path, vfs)
        ids = [random_bytes(_ID_BYTES).hex() for _ in range(3)]
        identity = NodeIdentity(_FORMAT_VERSION, *ids)
        file = _IdentityFile(
            identity.format,
            identity.cluster_id,
            identity.node_id,
            identity.timeline,
            _checksum(identity),
        )
        content = msgspec.json.format(msgspec.json.encode(file)) + b"\n"
        create_file_durably(vfs, file_path, content)
    return identity


def _checksum(identity: NodeIdentity) -> str:
    parts = (identity.format, identity.cluster_id, identity.node_id, identity.timeline)
    text = "".join(f"{part}\n" for part in parts)
    return f"{zlib.crc32(text.encode()):08x}"


def _parse_identity(content: bytes, path: Path) -> NodeIdentity:
    try:
        file = _DECODE_FILE(content)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise _damaged(path, str(error)) from error
    identity = NodeIdentity(file.format, file.cluster_id, file.node_id, file.timeline)
    if file.format != _FORMAT_VERSION:
        raise ForeignFormatError(
            f"the directory has storage format {identity.format}, this release uses "
            f"{_FORMAT_VERSION}",
            path=path,
            remedy="start the release that wrote it",
        )
    if file.checksum not in (None, _checksum(identity)):
        raise _damaged(path, "the checksum does not match")
    return identity


def _damaged(path: Path, reason: str) -> CorruptionError:
    return CorruptionError(
        f"the identity of this node is damaged: {reason}",
        path=path,
        offset=0,
        remedy="restore node.json from a copy",
    )
