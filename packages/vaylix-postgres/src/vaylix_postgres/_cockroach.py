"""The dialect of CockroachDB. Its SQL is documented for 19.2 and for current versions.

There is no sequence, for which the writes of all servers would queue. A revision is above the clock
(ms times 1024), and above those of the rows that its transaction has read. So a removed key leaves
a tombstone (version 0) with a revision, and no row is swept until the clock is well past its
revision. A node whose clock is behind then does no harm.

`vaylix_due` lists the rows that will be swept, since 19.2 has no partial index.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final

from vaylix_postgres._arrays import bigint, bigint_array, bytea_array
from vaylix_postgres._connection import Statement, StatementError
from vaylix_postgres._dialect import COMMIT, Dialect, Row, number_of
from vaylix_storage import position_of

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from psycopg.pq.abc import PGresult

    from vaylix_postgres._connection import Connection
    from vaylix_server.interfaces import EngineView
    from vaylix_storage import Entry


# Far above the clock offset at which a node ends itself, 0.5 s. Not Final: a test lowers it.
GRACE_MS = 60_000
_REVISIONS_PER_MS: Final = 1024
# New rows of `vaylix_due` would otherwise all go to the end of one range.
_BUCKETS: Final = 16
_SWEPT_MAX: Final = 256
_NO_TABLE: Final = "42P01"
_NO_PRIVILEGE: Final = "42501"
_ALREADY_EXISTS: Final = "42P07"

# `id` is the position of a SCAN in 8 bytes, then the key. That is a hash, so it spreads the load.
_CREATE_ENTRIES: Final = b"""
CREATE TABLE IF NOT EXISTS vaylix_entries (
    id BYTES PRIMARY KEY,
    value BYTES NOT NULL,
    version INT8 NOT NULL,
    expires_at_ms INT8 NOT NULL,
    revision INT8 NOT NULL
)"""
# Old values of a key stay in its range for this time, and a range of one key cannot be split.
_CONFIGURE: Final = b"""
ALTER TABLE vaylix_entries CONFIGURE ZONE USING
    gc.ttlseconds = 60, range_min_bytes = 134217728, range_max_bytes = 536870912"""
# `due` is a bucket in 1 byte, the time from which the row may be swept in 8 bytes, and its `id`.
_CREATE_DUE: Final = b"CREATE TABLE IF NOT EXISTS vaylix_due (due BYTES PRIMARY KEY)"
_DUE_HEAD_BYTES: Final = 9
# `vaylix_due` is created last.
_PROBE_SCHEMA: Final = b"SELECT due FROM vaylix_due WHERE false"

# Since 23.2 the default level can be changed.
_BEGIN: Final = Statement(b"BEGIN ISOLATION LEVEL SERIALIZABLE")
# `:::` states the type of a parameter. With the cast `::` it is taken for text, and must be UTF-8.
_NAMED: Final = b"id = ANY($1:::BYTES[])"
_SELECT: Final = b"SELECT id, %b, version, expires_at_ms, revision FROM vaylix_entries WHERE %b"
_SOME_VALUES: Final = b"""
CASE WHEN id = ANY($2:::BYTES[]) THEN ''::BYTES
     WHEN sum(CASE WHEN id = ANY($2:::BYTES[]) THEN 0 ELSE length(value) END) OVER () <= $3:::INT8
     THEN value END"""
_SCAN: Final = _SELECT % (
    b"''::BYTES",
    b"id >= $1:::BYTES AND version <> 0 ORDER BY id LIMIT $2:::INT8",
)
_WRITE: Final = b"""
UPSERT INTO vaylix_entries SELECT * FROM ROWS FROM (
    unnest($1:::BYTES[]), unnest($2:::BYTES[]), unnest($3:::INT8[]), unnest($4:::INT8[]),
    unnest($5:::INT8[]))"""
_REMOVE: Final = b"DELETE FROM vaylix_entries WHERE " + _NAMED
_ADD_DUE: Final = b"UPSERT INTO vaylix_due SELECT unnest($1:::BYTES[])"
_REMOVE_DUE: Final = b"DELETE FROM vaylix_due WHERE due = ANY($1:::BYTES[])"
_FIND_DUE: Final = b"SELECT due FROM vaylix_due WHERE %b LIMIT %d" % (
    b" OR ".join(
        b"(due > $%d:::BYTES AND due < $%d:::BYTES)" % (2 * bucket + 1, 2 * bucket + 2)
        for bucket in range(_BUCKETS)
    ),
    _SWEPT_MAX,
)


class Cockroach(Dialect):
    """See `Dialect`."""

    begin_read = begin_write = (_BEGIN,)
    clock = Statement(b"SELECT (clock_timestamp()::DECIMAL * 1000)::INT8")
    read_values = _SELECT % (b"value", _NAMED)
    read_no_values = _SELECT % (b"''::BYTES", _NAMED)
    read_some_values = _SELECT % (_SOME_VALUES, _NAMED)

    def stored_key(self, key: bytes) -> bytes:
        return bigint(position_of(key)) + key

    def key_of(self, stored: bytes) -> bytes:
        return stored[8:]

    async def ensure_schema(self, connection: Connection) -> None:
        if not await _succeeds(connection, _PROBE_SCHEMA, _NO_TABLE):
            await _succeeds(connection, _CREATE_ENTRIES, _ALREADY_EXISTS)
            # The table works without it; the README gives the statement to administrators.
            await _succeeds(connection, _CONFIGURE, _NO_PRIVILEGE)
            await _succeeds(connection, _CREATE_DUE, _ALREADY_EXISTS)

    def named(self, keys: Collection[bytes]) -> tuple[bytes, ...]:
        return (bytea_array([self.stored_key(key) for key in keys]),)

    def scan(self, position: int, count: int) -> Statement:
        return Statement(_SCAN, (bigint(position), bigint(count)))

    def reserve(self, count: int) -> Statement:
        del count
        return self.clock

    def revisions_of(self, reserved: PGresult, rows: Mapping[bytes, Row], count: int) -> list[int]:
        first = _floor(rows, number_of(reserved, 0, 0)) + 1
        return list(range(first, first + count))

    def write(
        self, changes: Mapping[bytes, Entry | None], rows: Mapping[bytes, Row], view: EngineView
    ) -> list[Statement]:
        # Also above a revision that this batch has given to the key before it removed it.
        tombstone = Row(b"", 0, 0, max([_floor(rows, view.now_ms), *view.revisions]))
        written = {
            key: Row(new.value, new.version, new.expires_at_ms, new.revision) if new else tombstone
            for key, new in changes.items()
        }
        values, *numbers = zip(*written.values(), strict=True)
        columns = (*self.named(written), bytea_array(values), *map(bigint_array, numbers))
        before = self._dues({key: rows[key] for key in written if key in rows})
        after = self._dues(written)
        statements = [Statement(_WRITE, columns)]
        for sql, dues in ((_REMOVE_DUE, before - after), (_ADD_DUE, after - before)):
            if dues:
                statements.append(Statement(sql, (bytea_array(dues),)))
        return statements

    async def sweep(self, connection: Connection) -> int:
        # No bucket has this row. Few servers choose the same one at the same time.
        probe = bytes([255, random.randrange(256)])  # noqa: S311
        _, clock = await connection.run(Statement(_ADD_DUE, (bytea_array([probe]),)), self.clock)
        ends = (b"", bigint(number_of(clock, 0, 0)))
        bounds = tuple(bytes([bucket]) + end for bucket in range(_BUCKETS) for end in ends)
        # Outside of the transaction, which would otherwise conflict with all writes of expiries.
        (found,) = await connection.run(Statement(_FIND_DUE, bounds))
        dues = {found.get_value(row, 0) or b"" for row in range(found.ntuples)}
        if not dues:
            return 0
        keys = [self.key_of(due[_DUE_HEAD_BYTES:]) for due in dues]
        _, found = await connection.run(_BEGIN, Statement(self.read_no_values, self.named(keys)))
        # The others were written again meanwhile.
        dead = [
            self.key_of(due[_DUE_HEAD_BYTES:]) for due in self._dues(self.rows_of(found)) & dues
        ]
        removal = [Statement(_REMOVE, self.named(dead))] if dead else []
        await connection.run(*removal, Statement(_REMOVE_DUE, (bytea_array(dues),)), COMMIT)
        return len(dues)

    def _dues(self, rows: Mapping[bytes, Row]) -> set[bytes]:
        """Return the rows of `vaylix_due` for tombstones and for entries that expire."""
        return {
            bytes([position_of(key) % _BUCKETS])
            + bigint(max(row.expires_at_ms, row.revision // _REVISIONS_PER_MS + GRACE_MS))
            + self.stored_key(key)
            for key, row in rows.items()
            if row.expires_at_ms or not row.version
        }


def _floor(rows: Mapping[bytes, Row], now_ms: int) -> int:
    """Return a number that no earlier revision of these keys exceeds."""
    return max([now_ms * _REVISIONS_PER_MS, *(row.revision for row in rows.values())])


async def _succeeds(connection: Connection, sql: bytes, expected: str) -> bool:
    """Run a statement, again after a conflict; return False for the error with this code."""
    while True:
        try:
            await connection.run(Statement(sql))
        except StatementError as error:
            if error.sqlstate == expected:
                return False
            if not error.is_conflict:
                raise
        else:
            return True
