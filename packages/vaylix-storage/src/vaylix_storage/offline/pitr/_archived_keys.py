"""The storage keys of a recovery: those of the source, and those that its archive has kept.

A copy lacks the keys that were made after it, and may have an earlier wrapping key than the
archive. So each keyring is tried with the given provider, and with the source's own key file.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from vaylix_storage._names import KEY_NAME, KEYRING_NAME
from vaylix_storage.errors import KeyringError, StorageError
from vaylix_storage.keys._key_providers import FileKeyProvider
from vaylix_storage.keys._keyring import Keyring
from vaylix_storage.offline._layout import load_keyring

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.directory._archive import ArchivePeriod
    from vaylix_storage.keys._key_providers import KeyProvider


def load_all_keys(
    path: Path, periods: Sequence[ArchivePeriod], *, vfs: Vfs, provider: KeyProvider
) -> Keyring:
    """Return all keys that can be unwrapped. Raises as `load_keyring` if `provider` opens none."""
    archived = [period.path / KEYRING_NAME for period in periods]
    keyrings = _open(archived, vfs, provider)
    try:
        keyrings.insert(0, load_keyring(path, vfs=vfs, provider=provider))
    except KeyringError:
        if not keyrings:
            raise
    if archived:
        own_key = FileKeyProvider(path / KEY_NAME, vfs=vfs)
        keyrings += _open([path / KEYRING_NAME, *archived], vfs, own_key)
    return keyrings[0].joined(keyrings[1:])


def _open(paths: Sequence[Path], vfs: Vfs, provider: KeyProvider) -> list[Keyring]:
    keyrings = []
    for path in paths:
        # Each file whose key is missing then is reported.
        with suppress(StorageError):
            keyrings.append(Keyring.load(path, vfs=vfs, provider=provider))
    return keyrings
