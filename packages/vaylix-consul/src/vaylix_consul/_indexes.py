"""The index of an answer, which rises with each change of its keys.

It is the highest revision among the keys, their deletes and their expiries, as in Consul. Where the
server may have forgotten a later removal, it is the checkpoint of the server instead. That differs
between nodes, so a query blocks on every index from the last change to the present.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_consul._core.entries import EMPTY_INDEX, LOCK, Lock, decoded
from vaylix_consul._core.responses import Response

if TYPE_CHECKING:
    from vaylix_consul._core.entries import Entry, Items
    from vaylix_server.wire_protocols import Removals

_REVISIONS_PER_MS: Final = 1024
# An index that is further ahead of the clock stems from a restore, and waiting would not help.
_LEAD_MS_MAX: Final = 50


class Index(msgspec.Struct, frozen=True, gc=False):
    """The number to send, and the revisions that show whether the index of a client is current."""

    value: int
    last_change: int
    # A change up to this revision may be unknown; 0 if none is.
    horizon: int
    present: int
    # For how long an expiry could still get a revision up to `value`, after a burst of writes.
    lead_ms: int = 0

    def is_current(self, known: int) -> bool:
        """Return whether nothing has changed since `known`. One from the future is not current."""
        return max(self.last_change, self.horizon) <= known <= max(self.present, self.value)

    def is_in_doubt(self, known: int) -> bool:
        """Return whether an index that is not current is too old to judge, or from the future."""
        return known > 0 and known >= self.last_change


class Reading(msgspec.Struct, frozen=True, gc=False):
    """A response, and what to wait for until it changes. Many requests may share it."""

    response: Response
    index: Index
    # Empty for a prefix with too many keys.
    selectors: tuple[vtp.Selector, ...]
    # When to read again although no selector has changed, as at the end of a holder; 0 means never.
    valid_for_ms: int = 0


def index_of_present(revision: int, removals: Removals) -> Index:
    """Return the index of a key that exists. `removals` are those of its `Meta`, if it has one."""
    # Another port can make a key outlive its `Meta`, whose end then leaves no other trace.
    # A later removal than the clock may have come after the read.
    value = max(revision, removals.latest) if removals.latest <= removals.clock else revision
    return Index(value, value, 0, _present(removals))


def index_of(highest: int, removals: Removals, *, is_complete: bool = True) -> Index:
    """Return the index of an absent key, or of a prefix whose keys have at most this revision.

    Without `is_complete`, keys that the answer does not depend on may have higher revisions.
    """
    last_change, present = max(highest, removals.latest), _present(removals)
    # As in Consul, the lowest index is current only until the first write.
    horizon = max(removals.horizon, EMPTY_INDEX + (removals.last_write > 1))
    if not is_complete:
        value = max(last_change, present)
    elif last_change >= horizon:
        value = last_change
    else:
        value = max(horizon, removals.checkpoint)
    lead_ms = (value - removals.clock) // _REVISIONS_PER_MS
    return Index(value, last_change, horizon, present, lead_ms * (0 < lead_ms <= _LEAD_MS_MAX))


def last_change_of(entry: Entry, items: Items, now_ms: int, removals: Removals) -> int:
    """Return the revision of the last change of a key. The end of a holder counts as an expiry."""
    item = items[entry.key + LOCK] if entry.is_delayed else None
    if item is None or (lock := decoded(item, Lock)) is None or not lock.session:
        return entry.index
    since_ms = now_ms - (item.expires_at_ms - lock.delay_ms)
    return max(entry.index, removals.clock - _REVISIONS_PER_MS * since_ms)


def _present(removals: Removals) -> int:
    return max(removals.last_write, removals.clock)
