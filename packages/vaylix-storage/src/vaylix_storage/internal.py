"""Functions that only vaylix-server needs. They are not public, and any release may change them."""

from vaylix_storage.keyspace._scan import restricted_page
from vaylix_storage.log._discarded_revisions import advance_past
from vaylix_storage.logical_backup._revisions import revision_advance, with_revision
from vaylix_storage.offline._behind_archive import is_behind_archive

__all__ = [
    "advance_past",
    "is_behind_archive",
    "restricted_page",
    "revision_advance",
    "with_revision",
]
