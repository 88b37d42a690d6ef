"""From the contents of an old directory to a keyspace, and back to compare."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.errors import EntryTooLargeError
from vaylix_storage.format._batch import ENTRY_BYTES_MAX
from vaylix_storage.keyspace._entry import Entry as StoredEntry
from vaylix_storage.keyspace._keyspace import Keyspace

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage.format3._reading import Format3Contents


def keyspace_of(contents: Format3Contents, path: Path) -> Keyspace:
    """Return the keyspace that a directory holds; raises EntryTooLargeError."""
    keyspace = Keyspace()
    put = keyspace.table.put
    for key, entry in contents.entries.items():
        if len(key) + len(entry.value) > ENTRY_BYTES_MAX:
            raise EntryTooLargeError(
                f"the key {key[:64]!r} and its value have more than {ENTRY_BYTES_MAX} bytes",
                path=path,
                remedy="start the old server, and delete or divide it",
            )
        put(key, _as_new(entry))
    return keyspace


def _as_new(entry: StoredEntry) -> StoredEntry:
    """Return an entry with a version of at least 1, as a restore of 0.9 makes it."""
    return entry if entry.version else StoredEntry(entry.value, 1, entry.expires_at_ms)


def holds(keyspace: Keyspace, contents: Format3Contents) -> bool:
    """Return whether a keyspace has exactly the entries of a directory."""
    return keyspace.table.entries() == {
        key: _as_new(entry) for key, entry in contents.entries.items()
    }
