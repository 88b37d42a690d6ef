"""Names that only vaylix-server needs. They are not public, and any release may change them."""

from vaylix_storage.logical_backup._checked_dump import CheckedDump
from vaylix_storage.logical_backup._document import encode_entries
from vaylix_storage.logical_backup._files import STAGING
from vaylix_storage.logical_backup._listing import readable_files
from vaylix_storage.logical_backup._sorted_iterator import backup_entry

__all__ = ["STAGING", "CheckedDump", "backup_entry", "encode_entries", "readable_files"]
