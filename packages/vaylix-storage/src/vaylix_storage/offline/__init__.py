"""The offline tools: what can be done with a data directory that no server uses.

`verify_directory` reads everything and changes nothing. `repair_directory` discards what is damaged
and not needed, after it has shown what is lost, and keeps copies. `copy_directory` makes a
consistent copy, also of a directory that a server is using. `dump_log` shows every entry.
"""

from vaylix_storage.offline.copying import copy_directory
from vaylix_storage.offline.dump import DumpDamage, DumpEntry, JsonValue, describe, dump_log
from vaylix_storage.offline.keys import KeyStatus, key_status, rewrap_keys, rotate_keys
from vaylix_storage.offline.pitr import (
    Point,
    RestoreOptions,
    RestoreResult,
    Window,
    cut_store_batch,
    inspect,
    restore,
    window_of,
)
from vaylix_storage.offline.pitr.history import History
from vaylix_storage.offline.progress import Progress, RateLimited
from vaylix_storage.offline.repair import RepairPlan, repair_directory
from vaylix_storage.offline.report import StorageReport
from vaylix_storage.offline.verify import State, Verification, verify_directory

__all__ = [
    "DumpDamage",
    "DumpEntry",
    "History",
    "JsonValue",
    "KeyStatus",
    "Point",
    "Progress",
    "RateLimited",
    "RepairPlan",
    "RestoreOptions",
    "RestoreResult",
    "State",
    "StorageReport",
    "Verification",
    "Window",
    "copy_directory",
    "cut_store_batch",
    "describe",
    "dump_log",
    "inspect",
    "key_status",
    "repair_directory",
    "restore",
    "rewrap_keys",
    "rotate_keys",
    "verify_directory",
    "window_of",
]
