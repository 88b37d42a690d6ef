"""What the server's continuous backup needs. It is not public, and any release may change it."""

from vaylix_storage.directory._builder import NewHistory, Section
from vaylix_storage.offline.pitr._restore import restore_history
from vaylix_storage.offline.pitr._restored_target import RestoreTarget
from vaylix_storage.snapshot._snapshot import SnapshotReader, SnapshotWriter
from vaylix_storage.snapshot._transfer import SnapshotReceiver

__all__ = [
    "NewHistory",
    "RestoreTarget",
    "Section",
    "SnapshotReader",
    "SnapshotReceiver",
    "SnapshotWriter",
    "restore_history",
]
