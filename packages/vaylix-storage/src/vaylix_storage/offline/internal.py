"""Names that only the tools and the backup of vaylix-server need. They are not public."""

from vaylix_storage._names import (
    BACKEND_MARKER_NAME,
    IDENTITY_NAME,
    SERVER_LOCK_NAME,
    VOLUME_SNAPSHOT_NAMES,
)
from vaylix_storage.directory._builder import NewHistory, Section
from vaylix_storage.directory._directory import read_identity
from vaylix_storage.directory._staging import (
    begin_building,
    hand_over,
    is_unfinished,
    refuse_unfinished,
)
from vaylix_storage.directory._vacancy import LOST_AND_FOUND, content_names
from vaylix_storage.offline._times import time_text
from vaylix_storage.offline.pitr._coverage import ShortSourceError
from vaylix_storage.offline.pitr._restore import inherited_key_file, restore_history
from vaylix_storage.offline.pitr._restored_target import REPORT_NAME, RestoreTarget
from vaylix_storage.snapshot._snapshot import SnapshotReader, SnapshotWriter
from vaylix_storage.snapshot._transfer import SnapshotReceiver, SnapshotSender

__all__ = [
    "BACKEND_MARKER_NAME",
    "IDENTITY_NAME",
    "LOST_AND_FOUND",
    "REPORT_NAME",
    "SERVER_LOCK_NAME",
    "VOLUME_SNAPSHOT_NAMES",
    "NewHistory",
    "RestoreTarget",
    "Section",
    "ShortSourceError",
    "SnapshotReader",
    "SnapshotReceiver",
    "SnapshotSender",
    "SnapshotWriter",
    "begin_building",
    "content_names",
    "hand_over",
    "inherited_key_file",
    "is_unfinished",
    "read_identity",
    "refuse_unfinished",
    "restore_history",
    "time_text",
]
