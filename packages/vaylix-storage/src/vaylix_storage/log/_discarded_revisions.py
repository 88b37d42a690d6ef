"""Keeps the revisions after a point-in-time recovery above those that it discards.

Revisions follow the time, so usually nothing is needed. They would go back if the discarded entries
are ahead of the wall clock, or have advanced the revision clock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage.commands import AdvanceRevisions, encode_commands
from vaylix_storage.format._batch import BatchKind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from vaylix_storage.commands import Command
    from vaylix_storage.format._batch import Batch


# How the command begins. A batch without these bytes need not be decoded.
_ADVANCE_HEAD: Final = encode_commands([AdvanceRevisions(0)])[1:-1]
# The counter runs ahead of the time while a millisecond has more than 1024 writes.
_MARGIN_MS: Final = 1000


def advance_past(
    discarded: Iterable[Batch], commands_of: Callable[[Batch], Sequence[Command]], now_ms: int
) -> AdvanceRevisions | None:
    """Return the command that a recovered log must end with; None if it needs none.

    `commands_of` decodes a keyspace batch. It gets at least the first, so it can refuse a log.
    """
    last_ms, lead_ms = None, 0
    for batch in discarded:
        if batch.kind == BatchKind.KEYSPACE:
            if last_ms is None or _ADVANCE_HEAD in batch.payload:
                commands = commands_of(batch)
                lead_ms += sum(each.ms for each in commands if isinstance(each, AdvanceRevisions))
            last_ms = max(last_ms or 0, batch.timestamp_ms)
    lead_ms += max(0, (last_ms or 0) - now_ms)
    return AdvanceRevisions(lead_ms + _MARGIN_MS) if lead_ms else None
