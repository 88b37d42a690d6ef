"""Logical backups: all live keys as one JSON document.

Documents of version 2 are written, 1 and 2 are read. Nothing here knows the storage format or its
keys, so a document carries data between releases, and outlives a lost keyring; it is not encrypted.

Such a document is also called a *dump*. Its *sidecar* is a small file beside it, whose name ends in
`.manifest.json`, with its size and digest. An entry is *live* if it has not expired.
"""

from vaylix_storage.logical_backup._document import (
    BackupDocument,
    BackupEntry,
    BackupHeader,
    DocumentWriter,
    EntryLimits,
)
from vaylix_storage.logical_backup._files import BackupDirectory, BackupFile
from vaylix_storage.logical_backup._listing import StoredBackup, list_backups
from vaylix_storage.logical_backup._parser import VerifyReport, parse_document, verify_document
from vaylix_storage.logical_backup._restore_batches import restore_batches
from vaylix_storage.logical_backup._sidecar import Sidecar
from vaylix_storage.logical_backup._sorted_iterator import (
    SortedIterator,
    backup_chunks,
)

__all__ = [
    "BackupDirectory",
    "BackupDocument",
    "BackupEntry",
    "BackupFile",
    "BackupHeader",
    "DocumentWriter",
    "EntryLimits",
    "Sidecar",
    "SortedIterator",
    "StoredBackup",
    "VerifyReport",
    "backup_chunks",
    "list_backups",
    "parse_document",
    "restore_batches",
    "verify_document",
]
