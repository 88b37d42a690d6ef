"""The names in a data directory of format 4 (storage-format.md); format 3 has its own."""

from __future__ import annotations

import re
from typing import Final

# Lists the backends of plugins that have kept data for the directory.
BACKEND_MARKER_NAME: Final = "storage-backend"
CLOCK_OFFSET_NAME: Final = "clock-offset"
IDENTITY_NAME: Final = "node.json"
INTERIM_NAME: Final = "interim.json"
KEYRING_NAME: Final = "keyring.bin"
# Where a storage key is kept unless the user says otherwise.
KEY_NAME: Final = "storage.key"
# Marks that a log was created, so that a lost log is not mistaken for a new one.
LOG_BEGUN_NAME: Final = "wal.begun"
MANIFEST_NAME: Final = "manifest.bin"
# Held by a server on the backend of a plugin, which may take `LOCK` itself.
SERVER_LOCK_NAME: Final = "server.lock"
SNAPSHOTS_NAME: Final = "snapshots"
WAL_NAME: Final = "wal"
# Read-only folders in which a file server or ZFS shows earlier states of a volume.
VOLUME_SNAPSHOT_NAMES: Final = frozenset({".snapshot", ".zfs"})

SEGMENT_SUFFIX: Final = ".wal"
SNAPSHOT_SUFFIX: Final = ".snapshot"
# Suffix of a file that is being written and is not committed yet.
STAGING_SUFFIX: Final = ".tmp"

_AUDIT_NAME: Final = re.compile(
    r"audit(-\d{12,})?\.log|audit\.(checkpoints|key|log\.(digest|cursor|run))"
)


def is_audit_name(name: str) -> bool:
    """Return whether the server uses this name for a file of its audit log, or for its key."""
    return _AUDIT_NAME.fullmatch(name) is not None
