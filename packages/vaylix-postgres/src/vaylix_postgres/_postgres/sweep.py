"""The statements of maintenance: a probe, and the removal of expired keys."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._connection import Statement
from vaylix_postgres._postgres.probe import PROBE
from vaylix_postgres._postgres.revisions import NOW

if TYPE_CHECKING:
    from vaylix_postgres._dialect import Dialect


# The inner subquery reads the clock once; a time that changes with each row cannot bound an index
# scan. Rows come in the order of their expiry, so waiting for one could deadlock with a writer.
_REMOVE_EXPIRED: Final = b"""
DELETE FROM {table} WHERE (position, key) IN
    (SELECT position, key FROM {table}
     WHERE expires_at_ms > 0 AND expires_at_ms <= (SELECT %b)
     LIMIT 1000 FOR UPDATE SKIP LOCKED)"""


def sweep_statements(dialect: Dialect) -> tuple[Statement, ...]:
    """Return the statements; the last one counts the removed entries."""
    return (
        # These joins would read the whole index.
        Statement(b"SET LOCAL enable_hashjoin = off"),
        Statement(b"SET LOCAL enable_mergejoin = off"),
        *PROBE,
        dialect.statement(_REMOVE_EXPIRED % NOW),
    )
