"""Entries that the snapshot should hold by their numbers, but that are dated after it.

There are two causes:

- The clock of 0.9 went back, or its leader's clock was ahead. The snapshot holds the entries.
- 0.9 lost a segment, and used its numbers again. The snapshot lacks the entries.

To apply the entries twice does no harm if they reach the end of the snapshot, and increment no
counter. With an increment they are applied if the snapshot provably lacks them. Otherwise the
operator must choose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.errors import LogDamageError
from vaylix_storage.keyspace._entry import Entry as StoredEntry

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from vaylix_storage.format3._log import Record


class LateEntriesError(LogDamageError):
    """It is not known whether the snapshot holds some entries."""


def check_applicable(
    records: Sequence[Record], snapshot: Mapping[bytes, StoredEntry], snapshot_sequence: int
) -> None:
    """Raise LateEntriesError if applying the records could count twice, or undo a later write."""
    # What the records leave of a key, whatever it held before. None stands for a deleted key.
    written: dict[str, StoredEntry | None] = {}
    counters: set[str] = set()
    for operation in (each for record in records for each in record.entry.operations):
        if operation == "Clear":
            written.clear()
            counters.clear()
        elif new := operation.Set:
            written[new.key] = StoredEntry(new.value, new.version, 0)
        elif operation.Delete:
            written[operation.Delete.key] = None
        elif change := operation.CheckInteger or operation.Expire or operation.Persist:
            written.pop(change.key, None)
            if operation.CheckInteger:
                counters.add(change.key)
    is_lacking = any(snapshot.get(key.encode()) != entry for key, entry in written.items())
    if records[-1].entry.sequence < snapshot_sequence:
        risk = "may overwrite its later writes"
    elif counters and not is_lacking:
        risk = f"increment keys such as {min(counters)!r}"
    else:
        return
    raise LateEntriesError(
        f"entries {records[0].entry.sequence} to {records[-1].entry.sequence} are dated after "
        f"the snapshot that should hold them, and {risk}",
        path=records[0].path,
        offset=records[0].offset,
        remedy="skip them if a clock of the old server or its leader was wrong; apply them if "
        "it had lost a file of its log",
    )
