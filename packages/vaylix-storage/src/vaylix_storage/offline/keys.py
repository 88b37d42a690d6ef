"""The keys of a data directory: what they are needed for, and their change, offline.

The steps, and why a crash between any two of them is harmless, are in `_keyring_changes`.
"""

from __future__ import annotations

import os
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

import msgspec

from vaylix_storage._names import KEYRING_NAME
from vaylix_storage._vfs import adopt_owner, create_file_durably, lock_file, read_file
from vaylix_storage.directory._keys_in_use import key_uses
from vaylix_storage.directory._permissions import find_loose_modes
from vaylix_storage.errors import KeyringError, file_errors
from vaylix_storage.keys._key_providers import REPLACED, FileKeyProvider, NextFileKeyProvider
from vaylix_storage.keys._keyring_changes import (
    drop_keys,
    rewrap_keyring,
    rotate_keyring,
    settle_keyring,
)
from vaylix_storage.offline._layout import check_keyring_exists, load_keyring
from vaylix_storage.offline.verify import changing, reading

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.keys._key_providers import KeyProvider


class KeyUse(msgspec.Struct, frozen=True, kw_only=True):
    """A key that encrypts stored data. `used_by` lists the files that need it, archived or not.

    `is_active` marks the key that encrypts new files. `is_in_use` says that `used_by` is not empty.
    """

    key_id: str
    created_at_ms: int
    providers: tuple[str, ...]
    is_active: bool
    is_in_use: bool
    used_by: tuple[str, ...]


class KeyStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The storage keys of a directory, oldest first, and the ids that `rotate_keys` removed.

    `loose_modes` has a message for each file or directory that other users can access.
    `old_key_file` is where `rewrap_keys` has kept a wrapping key that it has replaced.
    """

    keys: tuple[KeyUse, ...]
    dropped: tuple[str, ...] = ()
    loose_modes: tuple[str, ...] = ()
    old_key_file: str | None = None


def key_status(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    archive: Path | None = None,
    key_file: Path | None = None,
) -> KeyStatus:
    """Report the encryption keys; changes nothing. Raises subclasses of StorageError.

    `key_file` is a key file outside the directory, whose permissions are checked, too.
    """
    with reading(path, vfs, "stop or close what uses it, then try again"):
        status = _status(path, vfs, provider, archive)
        others = () if key_file is None else (key_file,)
        loose = find_loose_modes(path, vfs=vfs, others=others)
        return msgspec.structs.replace(status, loose_modes=tuple(map(str, loose)))


def rotate_keys(
    path: Path,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    now_ms: int,
    archive: Path | None = None,
    drop: bool = True,
    random_bytes: Callable[[int], bytes] = os.urandom,
) -> KeyStatus:
    """Make a new storage key the active one. With `drop`, remove the keys that no file needs.

    If the directory has an archive, pass it as `archive`. Otherwise keys that only the archive
    needs are dropped, and it cannot be read any more. If `archive` does not exist, no key is
    dropped. Raises subclasses of StorageError; a key that the checked files need is never dropped.
    """
    keyring_path = path / KEYRING_NAME
    with _changing_keys(path, vfs):
        # What is needed is found out first: damage must stop this before anything is changed.
        needed = key_uses(path, vfs=vfs, archive=archive)
        rotate_keyring(
            keyring_path,
            vfs=vfs,
            provider=provider,
            created_at_ms=now_ms,
            random_bytes=random_bytes,
        )
        settle_keyring(keyring_path, vfs=vfs)
        dropped: tuple[str, ...] = ()
        # A mistyped path would hide what needs them.
        if drop and (archive is None or vfs.is_directory(archive)):
            key_ids = drop_keys(keyring_path, needed, vfs=vfs, provider=provider)
            dropped = tuple(key_id.hex() for key_id in key_ids)
        return msgspec.structs.replace(_status(path, vfs, provider, archive), dropped=dropped)


def rewrap_keys(
    path: Path, *, vfs: Vfs, old: KeyProvider, new: KeyProvider, now_ms: int
) -> KeyStatus:
    """Wrap all storage keys with the provider `new` instead of `old`.

    The call also adds a new active storage key, which `old` has never wrapped. So an old copy of
    the keyring cannot decrypt later data.

    No key is dropped. After an interruption, repeat the call to complete it. `now_ms` dates the new
    key.

    Copies and restored directories share a key file that lies outside the directory. So if `new`
    replaces the key in such a file, the old key is kept beside it as `NAME.replaced-TIME`.
    """
    kept, reader = None, new
    with _changing_keys(path, vfs):
        if isinstance(new, NextFileKeyProvider):
            kept = _keep_shared_key(path, new.in_place(), vfs, now_ms)
            # A key that replaces another under its name is, by then, what the old provider reads.
            reader = old
        rewrap_keyring(
            path / KEYRING_NAME, vfs=vfs, old_provider=old, new_provider=new, created_at_ms=now_ms
        )
        status = _status(path, vfs, reader, None)
    return msgspec.structs.replace(status, old_key_file=None if kept is None else str(kept))


def _keep_shared_key(path: Path, provider: FileKeyProvider, vfs: Vfs, now_ms: int) -> Path | None:
    """Copy a key file that lies outside the directory; return the copy."""
    key_file = provider.path
    if key_file.is_relative_to(vfs.resolve(path)):
        return None
    # A wrong key fails here, and leaves no copy.
    load_keyring(path, vfs=vfs, provider=provider)
    try:
        # A server holds a shared lock on its key file.
        with closing(vfs.open(key_file)) as file:
            lock_file(file)
    except BlockingIOError:
        remedy = "give this directory a key of its own with --new-key-file"
        raise KeyringError("a running server uses this key", path=key_file, remedy=remedy) from None
    except OSError:
        pass  # Not every file system has such locks.
    kept = key_file.with_name(f"{key_file.name}{REPLACED}{now_ms}")
    create_file_durably(vfs, kept, read_file(vfs, key_file))
    adopt_owner(vfs, kept, key_file)
    return kept


@contextmanager
def _changing_keys(path: Path, vfs: Vfs) -> Iterator[None]:
    remedy = "fix the cause, then start it again"
    with file_errors("cannot change the keys", path, remedy=remedy), changing(path, vfs):
        check_keyring_exists(path, vfs)
        yield


def _status(path: Path, vfs: Vfs, provider: KeyProvider, archive: Path | None) -> KeyStatus:
    keyring = load_keyring(path, vfs=vfs, provider=provider)
    uses = key_uses(path, vfs=vfs, archive=archive)
    return KeyStatus(
        keys=tuple(
            KeyUse(
                key_id=info.key_id.hex(),
                created_at_ms=info.created_at_ms,
                providers=info.providers,
                is_active=info.is_active,
                is_in_use=info.key_id in uses,
                used_by=tuple(map(str, uses.get(info.key_id, ()))),
            )
            for info in keyring.keys
        )
    )
