"""The key that encrypts the values and the shared users of a data engine.

A sealed value is the id of the data key (4 bytes), a salt (8), a nonce (12), and AES-256-GCM of
the value, bound to its key and kind. Each salt derives a subkey for at most 2**24 values, so random
nonces are safe for any number of servers. Revisions are not bound, since a restore changes them.

The database keeps copies of the data key: its id, then the key as a key provider has wrapped it.
"""

from __future__ import annotations

import hmac
import os
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from vaylix_server.interfaces import EngineSetupError, EngineUnavailableError
from vaylix_storage import make_entry
from vaylix_storage.errors import KeyringError

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from vaylix_storage import Entry, KeyProvider


OVERHEAD_BYTES: Final = 40
# Not Final: a test lowers it.
VALUES_PER_SALT = 1 << 24
_KEY_BYTES: Final = 32
_ID_BYTES: Final = 4
_SALT_BYTES: Final = 8
_NONCE_BYTES: Final = 12
_SALT_END: Final = _ID_BYTES + _SALT_BYTES
_NONCE_END: Final = _SALT_END + _NONCE_BYTES
# Each start of a server takes a new salt, which stays in use as long as one of its values.
_SUBKEYS_MAX: Final = 4096
_WRAPPING_CONTEXT: Final = b"vaylix engine key 1"
# Stands for the key of the shared users. The keys of clients are UTF-8, which has no such byte.
_SHARED_KEY: Final = b"\xffshared"


class UnreadableValueError(EngineUnavailableError):
    """A stored value fails its authentication. Other keys are not affected."""


class DataKey:
    """For one thread."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self.id = hmac.digest(secret, b"id", "sha256")[:_ID_BYTES]
        self._cipher_of = lru_cache(_SUBKEYS_MAX)(
            lambda id_and_salt: AESGCM(hmac.digest(secret, id_and_salt, "sha256"))
        )
        self._id_and_salt = b""
        self._values_left = 0

    @classmethod
    def generate(cls) -> DataKey:
        """Return a new key."""
        return cls(os.urandom(_KEY_BYTES))

    @classmethod
    def unwrap(cls, provider: KeyProvider, copies: Sequence[bytes]) -> tuple[DataKey, bytes]:
        """Return the key, and the copy that the provider has opened. May block."""
        reason = "the database has lost its data key"
        for copy in copies:
            try:
                return cls(provider.unwrap(copy[_ID_BYTES:], _WRAPPING_CONTEXT)), copy
            except KeyringError as error:
                reason = error.reason
        raise EngineSetupError(
            f"--data-engine-key-file does not open the encrypted values: {reason}",
            "use the key file of `vaylix engine encrypt`, or one that `engine rewrap` has added",
        )

    def wrap(self, provider: KeyProvider) -> bytes:
        """Return a copy for the database; the provider creates its key if it has none."""
        provider.prepare()
        return self.id + provider.wrap(self._secret, _WRAPPING_CONTEXT)

    def seal_entry(self, key: bytes, entry: Entry) -> Entry:
        """Return the entry as the database stores it."""
        return _with_value(entry, self._seal(key, entry.kind, entry.value))

    def seal_entries(self, entries: Mapping[bytes, Entry]) -> dict[bytes, Entry]:
        """Return the entries as the database stores them."""
        return {key: self.seal_entry(key, entry) for key, entry in entries.items()}

    def open_entries(
        self, entries: Mapping[bytes, Entry], without_value: Container[bytes] = ()
    ) -> dict[bytes, Entry]:
        """Return the entries with their clear values; raises `UnreadableValueError`."""
        opened = dict(entries)
        for key, entry in entries.items():
            if key in without_value:
                continue
            if (value := self._open(key, entry.kind, entry.value)) is None:
                raise UnreadableValueError(
                    f"the encrypted value of key {key.decode(errors='replace')!r} was changed "
                    "outside of Vaylix; set the key again, or delete it"
                )
            opened[key] = _with_value(entry, value)
        return opened

    def seal_shared(self, content: bytes) -> bytes:
        """Seal the users. Otherwise the database's administrator could add one, and read all."""
        return self._seal(_SHARED_KEY, 0, content)

    def open_shared(self, content: bytes) -> bytes:
        """Return the clear content of the shared row."""
        if (opened := self._open(_SHARED_KEY, 0, content)) is None:
            raise EngineUnavailableError(
                "the encrypted users were changed outside of Vaylix; restore them from a backup "
                "of the database"
            )
        return opened

    def _seal(self, key: bytes, kind: int, value: bytes) -> bytes:
        if not self._values_left:
            self._id_and_salt = self.id + os.urandom(_SALT_BYTES)
            self._values_left = VALUES_PER_SALT
        self._values_left -= 1
        head, nonce = self._id_and_salt, os.urandom(_NONCE_BYTES)
        return head + nonce + self._cipher_of(head).encrypt(nonce, value, kind.to_bytes(8) + key)

    def _open(self, key: bytes, kind: int, sealed: bytes) -> bytes | None:
        cipher, nonce = self._cipher_of(sealed[:_SALT_END]), sealed[_SALT_END:_NONCE_END]
        try:
            return cipher.decrypt(nonce, sealed[_NONCE_END:], kind.to_bytes(8) + key)
        except (InvalidTag, ValueError):
            return None


def _with_value(entry: Entry, value: bytes) -> Entry:
    return make_entry(value, entry.version, entry.expires_at_ms, entry.revision, entry.kind)
