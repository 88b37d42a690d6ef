"""Reading what Vaylix 0.9 and older wrote: storage format 3, and its single-file log.

The new formats know nothing of this package. Only `migrate` writes, and it writes a directory of
the current format.
"""

from vaylix_storage.directory._builder import Section
from vaylix_storage.format3._auth import Format3Auth, Format3Role
from vaylix_storage.format3._late_entries import LateEntriesError
from vaylix_storage.format3._reading import Format3Contents
from vaylix_storage.format3.migration import MigrationHooks, MigrationOutcome, migrate

__all__ = [
    "Format3Auth",
    "Format3Contents",
    "Format3Role",
    "LateEntriesError",
    "MigrationHooks",
    "MigrationOutcome",
    "Section",
    "migrate",
]
