"""The keyring: the storage keys, each wrapped by a key provider, in `keyring.bin`.

It is a `SignedFile`, signed by the active storage key. Its body is
[active key id, [[key id, created ms, provider, wrapped key], ...]].

The HMAC keeps an attacker without the keys from choosing which of them is active. While a rewrap is
under way, the body lists each key twice, wrapped in the old way and then in the new one; a reader
takes the first entry that its provider can open.

The *keyring* is the file with the *storage keys*, which encrypt the log and the snapshots; the
*active* one encrypts new files. A `KeyProvider` *wraps* (encrypts) them with its *wrapping key*.
"""

from __future__ import annotations

import os
from inspect import getattr_static
from typing import TYPE_CHECKING, Annotated, Final, Self

import msgspec

from vaylix_storage._vfs import Vfs, create_file_durably, read_file
from vaylix_storage.errors import (
    CorruptionError,
    FileSystemError,
    KeyringError,
    file_errors,
)
from vaylix_storage.format._segment_format import KEY_BYTES
from vaylix_storage.format._signed_file import SignedFile
from vaylix_storage.keys._key_providers import KeyProvider

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from pathlib import Path


KEY_ID_BYTES: Final = 16
KEYRING_MAGIC: Final = b"VAYLIXK4"
_FILE_BYTES_MAX: Final = 1024 * 1024
_REMEDY: Final = "restore keyring.bin from a copy; without it the data cannot be read"


class WrappedKey(msgspec.Struct, frozen=True, array_like=True):
    """A storage key that a provider has wrapped."""

    key_id: bytes
    created_at_ms: Annotated[int, msgspec.Meta(ge=0)]
    provider: str
    wrapped: bytes


class KeyringBody(msgspec.Struct, frozen=True, array_like=True):
    """The content of a keyring, the oldest key first."""

    active_key_id: bytes
    keys: tuple[WrappedKey, ...]


KEYRING_FILE: Final = SignedFile("keyring", KEYRING_MAGIC, KeyringBody, _REMEDY)


class KeyInfo(msgspec.Struct, frozen=True):
    """Facts about a storage key.

    `providers` names the key providers that can unwrap it; usually there is one.

    `is_active` marks the key that encrypts new files.
    """

    key_id: bytes
    created_at_ms: int
    providers: tuple[str, ...]
    is_active: bool


class Keyring:
    """The decrypted storage keys of a data directory, which encrypt its log and snapshots.

    It is immutable, so any thread may use it.
    """

    __slots__ = ("_active_key_id", "_infos", "_keys")

    def __init__(
        self,
        active_key_id: bytes,
        keys: Mapping[bytes, bytes],
        wrapped: Iterable[WrappedKey] = (),
    ) -> None:
        assert active_key_id in keys
        self._active_key_id = active_key_id
        self._keys = dict(keys)
        self._infos = [_describe(key_id, active_key_id, wrapped) for key_id in self._keys]

    @property
    def keys(self) -> list[KeyInfo]:
        """Facts about each key, the oldest first."""
        return list(self._infos)

    @property
    def active_key_id(self) -> bytes:
        """Id of the key that encrypts new log files and snapshots."""
        return self._active_key_id

    def key(self, key_id: bytes) -> bytes:
        """Return a storage key; KeyringError when the keyring does not hold it."""
        try:
            return self._keys[key_id]
        except KeyError:
            raise KeyringError(
                f"the keyring does not hold the storage key {key_id.hex()}",
                remedy="keep the present keyring, and restore keyring.bin from a copy that was "
                "made after the last `vaylix keys rotate` or `rewrap`, or from the archive. "
                "ENG-008 in docs/reference/errors.md has other causes",
            ) from None

    def joined(self, others: Iterable[Keyring]) -> Keyring:
        """Return a keyring with the same active key that also holds the keys of `others`."""
        joined = Keyring(self._active_key_id, self._keys)
        joined._infos = self.keys
        for other in others:
            for info in other.keys:
                if info.key_id not in joined._keys:
                    joined._keys[info.key_id] = other.key(info.key_id)
                    joined._infos.append(msgspec.structs.replace(info, is_active=False))
        return joined

    @classmethod
    def create(
        cls,
        path: Path,
        *,
        vfs: Vfs,
        provider: KeyProvider,
        created_at_ms: int,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> Self:
        """Make a keyring with one new storage key and write it durably to `path`."""
        prepare_provider(provider)
        key_id, key = random_bytes(KEY_ID_BYTES), random_bytes(KEY_BYTES)
        entry = wrap_key(key_id, key, created_at_ms, provider)
        content = KEYRING_FILE.encode(KeyringBody(key_id, (entry,)), key)
        with file_errors("cannot write the keyring", path):
            create_file_durably(vfs, path, content)
        return cls(key_id, {key_id: key}, (entry,))

    @classmethod
    def load(cls, path: Path, *, vfs: Vfs, provider: KeyProvider) -> Self:
        """Read a keyring and unwrap its keys. Changes nothing.

        Raises KeyringError for a missing file, a wrong wrapping key, or a keyring that another
        provider has wrapped, and CorruptionError for damage.
        """
        content = read_keyring(path, vfs)
        body = KEYRING_FILE.decode(content, path)
        keyring, _ = open_keyring(content, body, provider, path)
        return cls(keyring.active_key_id, keyring._keys, body.keys)  # noqa: SLF001


def open_keyring(
    content: bytes, body: KeyringBody, provider: KeyProvider, path: Path
) -> tuple[Keyring, dict[bytes, WrappedKey]]:
    """Unwrap all keys of a keyring; return them, and the entry that each was found in."""
    keys: dict[bytes, bytes] = {}
    opened: dict[bytes, WrappedKey] = {}
    # All are needed: one that is found missing later would be found after something was changed.
    for key_id in dict.fromkeys(entry.key_id for entry in body.keys):
        entries = [entry for entry in body.keys if entry.key_id == key_id]
        opened[key_id], keys[key_id] = _open_key(entries, provider, path)
    active = keys.get(body.active_key_id)
    if active is None:
        raise CorruptionError("the active key is missing", path=path, offset=12, remedy=_REMEDY)
    KEYRING_FILE.authenticate(content, active, path, "was altered")
    return Keyring(body.active_key_id, keys, body.keys), opened


def prepare_provider(provider: KeyProvider) -> None:
    """Have a provider make its wrapping key, if it has all that a new keyring needs."""
    _check_provider(provider, "prepare", "wrap")
    provider.prepare()


def _check_provider(provider: object, *further: str) -> None:
    """Raise KeyringError for a missing member. Opening a keyring needs no `further` ones."""
    missing = [
        name
        for name in ("name", *further, "unwrap")
        if not hasattr(provider, name)
        # A subclass of the protocol inherits empty methods, which are enough only for `prepare`.
        or (name != "prepare" and getattr_static(provider, name, None) is vars(KeyProvider)[name])
    ]
    if missing:
        raise KeyringError(
            f"the key provider ({type(provider).__name__}) lacks {', '.join(missing)}",
            remedy="add that as vaylix_storage.KeyProvider describes, or choose another provider",
        )


def wrap_key(key_id: bytes, key: bytes, created_at_ms: int, provider: KeyProvider) -> WrappedKey:
    """Return a storage key as it is in a keyring, having seen that it can be unwrapped again."""
    _check_provider(provider, "wrap")
    context = _context(key_id, created_at_ms)
    wrapped = provider.wrap(key, context)
    if provider.unwrap(wrapped, context) != key:
        raise KeyringError(f"the provider '{provider.name}' does not give back what it has wrapped")
    return WrappedKey(key_id, created_at_ms, provider.name, wrapped)


def _open_key(
    entries: list[WrappedKey], provider: KeyProvider, path: Path
) -> tuple[WrappedKey, bytes]:
    """Return the first entry of a key that the provider can open, and the key."""
    _check_provider(provider)
    failure = KeyringError(
        f"the storage key {entries[0].key_id.hex()} is not wrapped by the provider "
        f"'{provider.name}'",
        path=path,
        remedy="start with the key provider this keyring was made with",
    )
    for entry in entries:
        if entry.provider == provider.name:
            context = _context(entry.key_id, entry.created_at_ms)
            try:
                return entry, provider.unwrap(entry.wrapped, context)
            except KeyringError as error:
                failure = error
    raise failure


def _describe(key_id: bytes, active_key_id: bytes, wrapped: Iterable[WrappedKey]) -> KeyInfo:
    entries = [entry for entry in wrapped if entry.key_id == key_id]
    created_at_ms = entries[0].created_at_ms if entries else 0
    providers = tuple(entry.provider for entry in entries)
    return KeyInfo(key_id, created_at_ms, providers, key_id == active_key_id)


def _context(key_id: bytes, created_at_ms: int) -> bytes:
    return b"vaylix storage key" + key_id + created_at_ms.to_bytes(8, "little")


def read_keyring(path: Path, vfs: Vfs) -> bytes:
    """Return the bytes of a keyring; KeyringError when there is none."""
    try:
        return read_file(vfs, path, _FILE_BYTES_MAX)
    except FileNotFoundError as error:
        raise KeyringError("the keyring is missing", path=path, remedy=_REMEDY) from error
    except OSError as error:
        raise FileSystemError(f"cannot read the keyring: {error}", path=path) from error
