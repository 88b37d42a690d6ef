"""Keeps revisions growing from a dump to the keyspace that it is restored into.

Revisions follow the time, so they grow by themselves while clocks are right. A source whose
revisions are ahead of its wall clock says so in the dump. The restore then advances the revision
clock of the target, past the revisions that the source can have given out since the dump, too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage.commands import AdvanceRevisions
from vaylix_storage.keyspace._table import REVISION_TIME_MS_MAX, REVISIONS_PER_MS, revision_time_ms

if TYPE_CHECKING:
    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.logical_backup._document import BackupHeader


# Clocks that are right differ by less, and no source is replaced by its dump within that time.
_SKEW_MS_MAX: Final = 1000
# The year 5138. A time of today in microseconds is above it.
_CREATED_MS_MAX: Final = 10**14


def with_revision(header: BackupHeader, keyspace: Keyspace, now_ms: int) -> BackupHeader:
    """Return the header of a dump of `keyspace`, whose time is `now_ms`, with `source_revision`.

    The field is left out if `created_at_ms` bounds the revisions, as in a dump of Vaylix 0.9.
    """
    table, created_ms = keyspace.table, header.created_at_ms
    clock_ms = revision_time_ms(now_ms, table.revision_lead_ms)
    if (
        table.revision < (created_ms + 1) * REVISIONS_PER_MS
        and clock_ms < created_ms + _SKEW_MS_MAX
    ):
        return header
    revision = max(table.revision, clock_ms * REVISIONS_PER_MS)
    return msgspec.structs.replace(header, source_revision=revision)


def source_revision_time_ms(header: BackupHeader, wall_ms: int) -> int:
    """Return the revision clock that the source of a dump can have by now; 0 if it is unknown."""
    if header.source_revision is msgspec.UNSET:
        # Another program may have written some other unit, and an advance cannot be undone.
        is_plausible = header.created_at_ms <= _CREATED_MS_MAX
        return revision_time_ms(header.created_at_ms, 0) if is_plausible else 0
    elapsed_ms = max(0, wall_ms - header.created_at_ms)
    return min(header.source_revision // REVISIONS_PER_MS + elapsed_ms, REVISION_TIME_MS_MAX)


def revision_advance(
    header: BackupHeader, keyspace: Keyspace, *, now_ms: int, wall_ms: int
) -> AdvanceRevisions | None:
    """Return the command that must precede the restore of a dump; None if it needs none."""
    clock_ms = revision_time_ms(now_ms, keyspace.table.revision_lead_ms)
    missing_ms = source_revision_time_ms(header, wall_ms) - clock_ms
    is_behind = missing_ms > 0 or (missing_ms == 0 and header.source_revision is not msgspec.UNSET)
    # One more, since a millisecond has many revisions.
    return AdvanceRevisions(missing_ms + 1) if is_behind else None
