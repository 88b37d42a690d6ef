"""Names that only vaylix-server needs. They are not public, and any release may change them."""

from vaylix_storage.directory._builder import NewHistory, Section
from vaylix_storage.keyspace._scan import restricted_page
from vaylix_storage.log._discarded_revisions import advance_past
from vaylix_storage.logical_backup._revisions import revision_advance, with_revision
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
    "advance_past",
    "restore_history",
    "restricted_page",
    "revision_advance",
    "with_revision",
]
