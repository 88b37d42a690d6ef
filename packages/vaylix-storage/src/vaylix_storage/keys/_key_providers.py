"""Key providers: the sources of the key that wraps the storage keys.

A provider never sees data, only the 32-byte storage keys of the keyring, and never makes a new
wrapping key once a keyring exists: a key that cannot be found is an error, not a fresh start.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from vaylix_storage._names import IDENTITY_NAME, KEYRING_NAME, SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage._vfs import NotRegularFileError, Vfs, create_file_durably, replace_file_durably
from vaylix_storage.errors import FileSystemError, KeyringError, file_errors
from vaylix_storage.format._segment_format import KEY_BYTES
from vaylix_storage.keys._key_text import key_of_file, key_of_text

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path


_NONCE_BYTES: Final = 12
# In the name of a key file whose key a rewrap has replaced, before the time.
REPLACED: Final = ".replaced-"


class KeyProvider(Protocol):
    """Encrypts (*wraps*) and decrypts the storage keys, which encrypt the log and snapshots.

    The provider's own key is the *wrapping key*. All methods raise KeyringError.
    """

    @property
    def name(self) -> str:
        """The provider's name, which the keyring stores with each key; at most 64 characters."""
        ...

    def prepare(self) -> None:
        """Make sure that a wrapping key exists.

        Vaylix calls this before it creates a keyring with this provider, or encrypts an existing
        one anew with it. The server's tools also call it before they wrap the key that encrypts
        data in an external database, such as PostgreSQL.
        """
        ...

    def wrap(self, key: bytes, context: bytes) -> bytes:
        """Return `key` encrypted; `unwrap` must be given the same `context`."""
        ...

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """Decrypt a result of `wrap`, given the same `context`, and return the original key."""
        ...


class FileKeyProvider:
    """The wrapping key is a file of 64 hexadecimal digits, created with mode 0600.

    A user who can read both this file and the data directory can read the data: keep the file on
    another volume where that matters.
    """

    name: Final = "file"

    def __init__(
        self, path: Path, *, vfs: Vfs, random_bytes: Callable[[int], bytes] = os.urandom
    ) -> None:
        self._path = path
        self._vfs = vfs
        self._random_bytes = random_bytes

    @property
    def path(self) -> Path:
        """The path of the key file."""
        return self._path

    def prepare(self) -> None:
        """Create the key file unless it exists; FileSystemError for an invalid location.

        The folders `wal` and `snapshots` of a data directory are invalid locations.
        """
        with file_errors(
            "cannot create the key file",
            self._path,
            remedy="see that its directory exists and can be written to, or name another file",
        ):
            self._check_location()
            if self._vfs.exists(self._path):
                self._key()
                # A start that was killed may have left the name without syncing it.
                self._vfs.sync_directory(self._path.parent)
            else:
                key = self._random_bytes(KEY_BYTES)
                create_file_durably(self._vfs, self._path, key.hex().encode() + b"\n")
        self._key()

    def wrap(self, key: bytes, context: bytes) -> bytes:
        """Return `key` encrypted with AES-256-GCM."""
        return _wrap(self._key(), key, context, self._random_bytes)

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """Decrypt a result of `wrap`, given the same `context`, and return the original key."""
        key = self._key()
        try:
            return _unwrap(key, wrapped, context, f"the key file {self._path}")
        except KeyringError as error:
            if (kept := self._replaced_key_of(wrapped, context)) is not None:
                error.remedy = f"a rewrap has replaced it; this data needs --key-file {kept}"
            raise

    def _replaced_key_of(self, wrapped: bytes, context: bytes) -> Path | None:
        real = self._vfs.resolve(self._path)
        with suppress(OSError):
            for kept in map(real.with_name, self._vfs.list_directory(real.parent)):
                if kept.name.startswith(real.name + REPLACED):
                    with suppress(KeyringError):
                        _unwrap(read_key_file(kept, self._vfs), wrapped, context, "")
                        return kept
        return None

    def next_key(self) -> NextFileKeyProvider:
        """Return the provider of a new key that is going to replace the one in this file.

        Pass it to `rewrap_keyring`. Until the replacement, the new key lies in the file `NAME.new`.
        """
        return NextFileKeyProvider(self._path, vfs=self._vfs, random_bytes=self._random_bytes)

    def settle(self) -> None:
        """Write the key file again and sync it, in case an earlier write was never synced."""
        content = self._key().hex().encode() + b"\n"
        with file_errors("cannot write the key file", self._path):
            # A symbolic link stays one: the key must not move to another volume.
            replace_file_durably(self._vfs, self._vfs.resolve(self._path), content)

    def _check_location(self) -> None:
        """Refuse a path where the next start would mistake the file for a segment or a snapshot."""
        resolved = self._vfs.resolve(self._path)
        for around in resolved.parents:
            if around.name in {WAL_NAME, SNAPSHOTS_NAME} and any(
                self._vfs.exists(around.parent / name) for name in (IDENTITY_NAME, KEYRING_NAME)
            ):
                raise FileSystemError(
                    "a key file cannot lie among the segments and snapshots of a data directory",
                    path=self._path,
                    remedy=f"choose a path outside of {around}",
                )

    def _key(self) -> bytes:
        return read_key_file(self._path, self._vfs)


class NextFileKeyProvider(FileKeyProvider):
    """A new wrapping key beside a key file, under its name with `.new`, until it is renamed.

    For `rewrap_keyring`; a key that an interrupted rewrap has left there is used again.
    """

    def __init__(
        self, path: Path, *, vfs: Vfs, random_bytes: Callable[[int], bytes] = os.urandom
    ) -> None:
        # A symbolic link stays one: the key must not move to another volume.
        self._current = vfs.resolve(path)
        super().__init__(
            self._current.with_name(self._current.name + ".new"),
            vfs=vfs,
            random_bytes=random_bytes,
        )

    @property
    def exists(self) -> bool:
        """Whether there is a new key that is not the current one."""
        if not self._vfs.exists(self._path):
            return False
        has_current = self._vfs.exists(self._current)
        return not has_current or self._key() != read_key_file(self._current, self._vfs)

    def prepare(self) -> None:
        """Create the new key unless an interrupted rewrap has left one."""
        if not self.exists and self._vfs.exists(self._path):
            # Another name of the current key: an earlier rename that a power cut half undid.
            with file_errors("cannot be removed", self._path):
                self._vfs.unlink(self._path)
        super().prepare()

    def in_place(self) -> FileKeyProvider:
        """Return the provider of the key file itself."""
        return FileKeyProvider(self._current, vfs=self._vfs, random_bytes=self._random_bytes)

    def take_place(self) -> None:
        """Replace the key file, atomically and durably."""
        with file_errors("cannot replace the key file", self._current):
            self._vfs.rename(self._path, self._current)
            self._vfs.sync_directory(self._current.parent)


def read_key_file(path: Path, vfs: Vfs) -> bytes:
    """Return the key in a file of hexadecimal digits; KeyringError when there is none."""
    try:
        file = vfs.open(path)
    except NotRegularFileError as error:
        raise KeyringError(
            "the key file is not a regular file",
            path=path,
            remedy="write the key into a file: it is read more than once, which a pipe cannot be",
        ) from error
    except OSError as error:
        raise KeyringError(
            f"cannot read the key file: {error.strerror or error}",
            path=path,
            remedy="restore the key file",
        ) from error
    try:
        return _required(key_of_file(partial(file.read_at, 0)), f"the key file {path}")
    except OSError as error:
        raise KeyringError(f"cannot read the key file: {error}", path=path) from error
    finally:
        file.close()


class EnvKeyProvider:
    """The wrapping key is an environment variable of 64 hexadecimal digits."""

    name: Final = "env"

    def __init__(
        self,
        variable: str,
        *,
        environment: Mapping[str, str],
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._variable = variable
        self._environment = environment
        self._random_bytes = random_bytes

    def prepare(self) -> None:
        """Raise KeyringError unless the variable holds a valid key. This provider creates none."""
        self._key()

    def wrap(self, key: bytes, context: bytes) -> bytes:
        """Return `key` encrypted with AES-256-GCM."""
        return _wrap(self._key(), key, context, self._random_bytes)

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """Decrypt a result of `wrap`, given the same `context`, and return the original key."""
        return _unwrap(self._key(), wrapped, context, f"the variable {self._variable}")

    def _key(self) -> bytes:
        text = self._environment.get(self._variable)
        if text is None:
            raise KeyringError(
                f"the variable {self._variable} is not set",
                remedy="set it to the 64 hexadecimal digits of the wrapping key",
            )
        return _required(key_of_text(text), f"the variable {self._variable}")


def _required(key: bytes | None, source: str) -> bytes:
    if key is None:
        raise KeyringError(
            f"{source} does not hold {2 * KEY_BYTES} hexadecimal digits",
            remedy="supply the key this data was written with; for new data, any such digits",
        )
    return key


def _wrap(
    wrapping_key: bytes, key: bytes, context: bytes, random_bytes: Callable[[int], bytes]
) -> bytes:
    nonce = random_bytes(_NONCE_BYTES)
    return nonce + AESGCM(wrapping_key).encrypt(nonce, key, context)


def _unwrap(wrapping_key: bytes, wrapped: bytes, context: bytes, source: str) -> bytes:
    try:
        return AESGCM(wrapping_key).decrypt(wrapped[:_NONCE_BYTES], wrapped[_NONCE_BYTES:], context)
    except (InvalidTag, ValueError):
        raise KeyringError(
            f"{source} holds another key than the one that wrapped the keyring",
            remedy="supply the key this data was written with; to change to another key, run "
            "`vaylix keys rewrap`; if the keyring was replaced, restore keyring.bin from a copy",
        ) from None
