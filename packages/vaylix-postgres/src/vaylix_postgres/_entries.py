"""The statements that read and write entries, and the decoding of their rows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._arrays import bigint, bigint_array, bigints_of, bytea_array
from vaylix_postgres._connection import Statement
from vaylix_server.interfaces import EngineKeys, EngineView, ValuesTooLargeError
from vaylix_storage import Entry, make_entry, position_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from psycopg.pq.abc import PGresult

__all__ = ["CLOCK", "NOW", "read", "scan", "view_of", "write"]

NOW: Final = b"(extract(epoch FROM clock_timestamp()) * 1000)::bigint"
CLOCK: Final = Statement(b"SELECT " + NOW)

# No join, since each statement is planned anew. IS TRUE keeps the keys out of the index
# condition, which would otherwise search for every combination of position and key.
_NAMED: Final = b"position = ANY($1::bigint[]) AND (key = ANY($2::bytea[])) IS TRUE"
_SELECT: Final = b"SELECT key, %b, version, expires_at_ms, revision FROM vaylix_entries WHERE %b"
_READ_VALUES: Final = _SELECT % (b"value", _NAMED)
_READ_NO_VALUES: Final = _SELECT % (b"''::bytea", _NAMED)
# Values beyond the limit are NULL. The length of a value is known without fetching it.
_READ_SOME_VALUES: Final = _SELECT % (
    b"""
CASE WHEN key = ANY($3::bytea[]) THEN ''::bytea
     WHEN sum(octet_length(value)) FILTER (WHERE key <> ALL($3::bytea[]))
          OVER (ROWS UNBOUNDED PRECEDING) <= $4::bigint THEN value END""",
    _NAMED,
)
_SCAN: Final = _SELECT % (
    b"''::bytea",
    b"position >= $1::bigint ORDER BY position, key LIMIT $2::bigint",
)
# It locks the rows in the order of the arrays, also those that its condition leaves unchanged.
_WRITE: Final = b"""
INSERT INTO vaylix_entries (position, key, value, version, expires_at_ms, revision)
SELECT * FROM unnest(
    $1::bigint[], $2::bytea[], $3::bytea[], $4::bigint[], $5::bigint[], $6::bigint[])
ON CONFLICT (position, key) DO UPDATE SET
    value = excluded.value, version = excluded.version, expires_at_ms = excluded.expires_at_ms,
    revision = excluded.revision
WHERE excluded.version <> 0"""
_REMOVE: Final = b"DELETE FROM vaylix_entries WHERE %b" % _NAMED
# No entry has version 0.
_LOCK_ONLY: Final = Entry(b"", 0, 0)


def read(keys: Sequence[bytes]) -> Statement:
    """Return the query for the entries under `keys`, with the values that are needed."""
    named = _named(keys)
    if not isinstance(keys, EngineKeys):
        return Statement(_READ_VALUES, named)
    if len(keys.without_value) == len(keys):
        return Statement(_READ_NO_VALUES, named)
    if len(keys) == 1:
        return Statement(_READ_VALUES, named)
    limits = (bytea_array(keys.without_value), bigint(keys.value_bytes_max))
    return Statement(_READ_SOME_VALUES, named + limits)


def scan(position: int, count: int) -> Statement:
    """Return the query for the next entries from a position on, without their values."""
    return Statement(_SCAN, (bigint(position), bigint(count)))


def view_of(rows: PGresult, clock: PGresult, *, with_revisions: bool) -> EngineView:
    """Decode the results of `read` or `scan`, and of `CLOCK` or `_revisions.reserve`."""
    entries: dict[bytes, Entry] = {}
    for row in range(rows.ntuples):
        key, value = rows.get_value(row, 0), rows.get_value(row, 1)
        assert key is not None
        if value is None:
            raise ValuesTooLargeError
        revision = _number(rows, row, 4) if with_revisions else 1
        entries[key] = make_entry(value, _number(rows, row, 2), _number(rows, row, 3), revision)
    reserved = bigints_of(clock.get_value(0, 1) or b"") if clock.nfields > 1 else ()
    return EngineView(entries, _number(clock, 0, 0), sorted(reserved))


def write(changes: Mapping[bytes, Entry | None]) -> list[Statement]:
    """Return the statements that store and remove entries.

    The first locks all rows in the order of the primary key, those to be removed among them, so
    two transactions never deadlock.
    """
    ordered = sorted([(position_of(key), key) for key in changes])
    keys = [key for _, key in ordered]
    entries = [changes[key] or _LOCK_ONLY for key in keys]
    columns = (
        bigint_array([position for position, _ in ordered]),
        bytea_array(keys),
        bytea_array([entry.value for entry in entries]),
        bigint_array([entry.version for entry in entries]),
        bigint_array([entry.expires_at_ms for entry in entries]),
        bigint_array([entry.revision for entry in entries]),
    )
    statements = [Statement(_WRITE, columns)]
    if removed := [key for key in keys if changes[key] is None]:
        statements.append(Statement(_REMOVE, _named(removed)))
    return statements


def _named(keys: Sequence[bytes]) -> tuple[bytes, ...]:
    return bigint_array([position_of(key) for key in keys]), bytea_array(keys)


def _number(result: PGresult, row: int, column: int) -> int:
    return int.from_bytes(result.get_value(row, column) or b"")
