"""The statements of maintenance: a probe, and the removal of expired keys."""

from __future__ import annotations

from typing import Final

from vaylix_postgres._connection import Statement
from vaylix_postgres._postgres.probe import PROBE
from vaylix_postgres._postgres.revisions import NOW

# The inner subquery reads the clock once; a time that changes with each row cannot bound an index
# scan. Rows come in the order of their expiry, so waiting for one could deadlock with a writer.
_REMOVE_EXPIRED: Final = b"""
DELETE FROM vaylix_entries WHERE (position, key) IN
    (SELECT position, key FROM vaylix_entries
     WHERE expires_at_ms > 0 AND expires_at_ms <= (SELECT %b)
     LIMIT 1000 FOR UPDATE SKIP LOCKED)"""

# The last statement counts the removed entries.
SWEEP: Final = (
    # These joins would read the whole index.
    Statement(b"SET LOCAL enable_hashjoin = off"),
    Statement(b"SET LOCAL enable_mergejoin = off"),
    Statement(b"SET LOCAL jit = off"),
    *PROBE,
    Statement(_REMOVE_EXPIRED % NOW),
)
