"""Changes of a keyring: a new active key, another wrapping, removal of unused keys.

Each change replaces `keyring.bin` as a whole, after all of its keys have been unwrapped and its
HMAC checked: what is lost or wrong is found before anything is changed. Hold the lock of the data
directory meanwhile.

A rewrap goes through three states, and each is one atomic replacement of a file:

1. each key in its old wrapping
2. each key in the old wrapping, then in the new one: the old and the new provider both work
3. each key in the new wrapping only

The old wrapping key and an old copy of the keyring still yield those storage keys. So state 3
brings a new active key, which never exists in the old wrapping. No crash separates the two.

When a key file is replaced under its own name, the new key waits under `<name>.new` until state 2
is on the disk, and takes its place before state 3. So the file opens the keyring at any moment. To
complete a rewrap that was interrupted, do it again; if its new key was in place already, that makes
another one.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from vaylix_storage._vfs import Vfs, replace_file_durably
from vaylix_storage.errors import KeyringError, file_errors
from vaylix_storage.format._segment_format import KEY_BYTES
from vaylix_storage.keys._key_providers import FileKeyProvider, NextFileKeyProvider
from vaylix_storage.keys._keyring import (
    KEY_ID_BYTES,
    KEYRING_FILE,
    Keyring,
    KeyringBody,
    WrappedKey,
    open_keyring,
    prepare_provider,
    read_keyring,
    wrap_key,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

    from vaylix_storage.keys._key_providers import KeyProvider


class _KeyringFile:
    """A keyring as it was read, to be opened by providers and written again."""

    def __init__(self, path: Path, vfs: Vfs) -> None:
        self.path = path
        self._vfs = vfs
        self.content = read_keyring(path, vfs)
        self.body = KEYRING_FILE.decode(self.content, path)

    def open(self, provider: KeyProvider) -> tuple[Keyring, dict[bytes, WrappedKey]]:
        return open_keyring(self.content, self.body, provider, self.path)

    def write(self, active_key_id: bytes, entries: Iterable[WrappedKey], active: bytes) -> None:
        self._replace(KEYRING_FILE.encode(KeyringBody(active_key_id, tuple(entries)), active))

    def write_with_new_key(
        self,
        entries: Iterable[WrappedKey],
        provider: KeyProvider,
        created_at_ms: int,
        random_bytes: Callable[[int], bytes],
    ) -> Keyring:
        key_id, key = random_bytes(KEY_ID_BYTES), random_bytes(KEY_BYTES)
        self.write(key_id, (*entries, wrap_key(key_id, key, created_at_ms, provider)), key)
        return Keyring.load(self.path, vfs=self._vfs, provider=provider)

    def write_again(self) -> None:
        self._replace(self.content)

    def _replace(self, content: bytes) -> None:
        with file_errors(
            "cannot write the keyring",
            self.path,
            remedy="nothing is lost: both the old and the new keyring work; do it again",
        ):
            replace_file_durably(self._vfs, self.path, content)


def settle_keyring(path: Path, *, vfs: Vfs) -> None:
    """Write a keyring again as it is, so that what can be read is also on the disk.

    After a failed sync of a directory a replaced file can be read, but may be the old one again
    after a power cut. Data must not be sealed by a key that could be lost that way.
    """
    _KeyringFile(path, vfs).write_again()


def rotate_keyring(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    created_at_ms: int,
    random_bytes: Callable[[int], bytes] = os.urandom,
) -> Keyring:
    """Add a storage key that encrypts all new data. Old keys stay, to decrypt existing files.

    Raises KeyringError, CorruptionError, FileSystemError. After FileSystemError the file may hold
    the new key without being synced. Load the keyring again, and call
    `DataDirectory.settle_keyring`, before you use that key.
    """
    file = _KeyringFile(path, vfs)
    file.open(provider)
    return file.write_with_new_key(file.body.keys, provider, created_at_ms, random_bytes)


def rewrap_keyring(
    path: Path,
    *,
    vfs: Vfs,
    old_provider: KeyProvider,
    new_provider: KeyProvider,
    created_at_ms: int,
    random_bytes: Callable[[int], bytes] = os.urandom,
) -> Keyring:
    """Encrypt (*wrap*) all storage keys with another provider, or another key of the same one.

    A new storage key of `created_at_ms` becomes the active one. Otherwise the old wrapping key and
    an old copy of the keyring would decrypt even data that are written after this call.

    To replace a key file under its own name, pass `old_provider.next_key()` as the new provider.
    Raises KeyringError, with nothing changed, when neither provider opens the keyring. When this is
    interrupted or raises FileSystemError, the old provider or the new one opens the keyring, and
    repeating the call completes the change.
    """
    file = _KeyringFile(path, vfs)
    by_new = _try_open(file, new_provider)
    by_old = _try_open(file, old_provider) if by_new is not None else file.open(old_provider)
    if isinstance(new_provider, NextFileKeyProvider) and not new_provider.exists:
        # What opened the keyring was the current key under its other name.
        by_new = None if by_old is not None else by_new
    elif by_old is not None and by_new is not None and by_old[1] == by_new[1]:
        entries = by_new[1].values()
        return file.write_with_new_key(entries, new_provider, created_at_ms, random_bytes)
    # What opens the keyring may have replaced another key, which is about to lose its wrapping.
    is_replacement = by_old is not None and _is_rewrapped(file.body, by_old[1])
    if is_replacement and isinstance(old_provider, FileKeyProvider):
        old_provider.settle()
    opened = by_new or by_old
    assert opened is not None
    keyring = opened[0]
    if by_new is None:
        prepare_provider(new_provider)
        rewrapped = [
            wrap_key(info.key_id, keyring.key(info.key_id), info.created_at_ms, new_provider)
            for info in keyring.keys
        ]
    else:
        rewrapped = list(by_new[1].values())
    if by_old is not None:
        # Also when it can be read already: it has to be on the disk before the old key is removed.
        both = [*by_old[1].values(), *rewrapped]
        file.write(keyring.active_key_id, both, keyring.key(keyring.active_key_id))
        Keyring.load(path, vfs=vfs, provider=new_provider)
    if isinstance(new_provider, NextFileKeyProvider):
        if by_old is None:
            file.write_again()
        new_provider.take_place()
        new_provider = new_provider.in_place()
    return file.write_with_new_key(rewrapped, new_provider, created_at_ms, random_bytes)


def drop_keys(
    path: Path, key_ids_in_use: Iterable[bytes], *, vfs: Vfs, provider: KeyProvider
) -> list[bytes]:
    """Remove the storage keys that are neither active nor in use; return their ids.

    `key_ids_in_use` must hold the key id of every log segment and snapshot, archived ones included.
    """
    file = _KeyringFile(path, vfs)
    keyring, _ = file.open(provider)
    active_key_id = keyring.active_key_id
    kept = {*key_ids_in_use, active_key_id}
    dropped = [info.key_id for info in keyring.keys if info.key_id not in kept]
    if dropped:
        entries = [entry for entry in file.body.keys if entry.key_id in kept]
        file.write(active_key_id, entries, keyring.key(active_key_id))
    return dropped


def _try_open(
    file: _KeyringFile, provider: KeyProvider
) -> tuple[Keyring, dict[bytes, WrappedKey]] | None:
    try:
        return file.open(provider)
    except KeyringError:
        return None


def _is_rewrapped(body: KeyringBody, opened: dict[bytes, WrappedKey]) -> bool:
    """Return whether what was opened is the new of two wrappings by the same provider."""
    return any(
        entry.key_id == key_id and entry.provider == opened[key_id].provider
        for key_id in opened
        for entry in body.keys[: body.keys.index(opened[key_id])]
    )
