"""The queries on the index of keys.

A tag is a digest of the live keys and their revisions, and their number. The highest revision would
miss a write that takes its revision early and commits late.

All queries use the time of their transaction, so that a page and its tag agree on expiry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._arrays import bigint
from vaylix_postgres._connection import Statement
from vaylix_postgres._dialect import PrefixQueries, number_of
from vaylix_protocol import PREFIX_KEYS_MAX, Tag

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult


_POSTGRES_NOW: Final = b"SELECT (extract(epoch FROM now()) * 1000)::bigint"
_POSTGRES_RANGE: Final = b"FROM vaylix_entries WHERE key >= $1::bytea AND key < $2::bytea"
_POSTGRES_LIVE: Final = (
    b"%b AND expires_at_ms NOT BETWEEN 1 AND (%b) ORDER BY key LIMIT $3::bigint"
    % (_POSTGRES_RANGE, _POSTGRES_NOW)
)
POSTGRES_PREFIXES: Final = PrefixQueries(
    settings=(
        # A bitmap scan would read a whole prefix in spite of the limit.
        Statement(b"SET LOCAL enable_bitmapscan = off"),
        Statement(b"SET LOCAL idle_in_transaction_session_timeout = '5s'"),
    ),
    now=Statement(_POSTGRES_NOW),
    tag=b"""
SELECT ('x' || encode(sha256(string_agg(stamp, '' ORDER BY key)), 'hex'))::bit(52)::bigint, count(*)
FROM (SELECT key, int8send(position) || int8send(revision) AS stamp %b) AS live"""
    % _POSTGRES_LIVE,
    sizes=b"SELECT key, octet_length(value) " + _POSTGRES_LIVE,
    row_count=b"SELECT count(*) FROM (SELECT %b ORDER BY key LIMIT $3::bigint) AS found"
    % _POSTGRES_RANGE,
    # OFFSET keeps the planner from walking the primary key instead.
    scan=b"""
SELECT key, ''::bytea, version, expires_at_ms, revision FROM (SELECT * %b OFFSET 0) AS found
WHERE position >= $4::bigint ORDER BY position, key LIMIT $3::bigint"""
    % _POSTGRES_RANGE,
)

_COCKROACH_NOW: Final = b"(now()::DECIMAL * 1000)::INT8"
_COCKROACH_RANGE: Final = (
    b"FROM vaylix_entries@vaylix_entries_key WHERE key >= $1:::BYTES AND key < $2:::BYTES"
)
_COCKROACH_LIVE: Final = (
    b"%b AND version <> 0 AND expires_at_ms NOT BETWEEN 1 AND %b ORDER BY key LIMIT $3:::INT8"
    % (_COCKROACH_RANGE, _COCKROACH_NOW)
)
COCKROACH_PREFIXES: Final = PrefixQueries(
    settings=(),
    now=Statement(b"SELECT " + _COCKROACH_NOW),
    tag=b"""
SELECT xor_agg(fnv64a(sha256(id, revision::STRING::BYTES))) & ((1 << 52) - 1), count(*)
FROM (SELECT id, revision %b)"""
    % _COCKROACH_LIVE,
    sizes=b"SELECT key, length(value) " + _COCKROACH_LIVE,
    row_count=b"SELECT count(*) FROM (SELECT 1 %b LIMIT $3:::INT8)" % _COCKROACH_RANGE,
    scan=b"""
SELECT id, ''::BYTES, version, expires_at_ms, revision %b
AND id >= $4:::BYTES AND version <> 0 ORDER BY id LIMIT $3:::INT8"""
    % _COCKROACH_RANGE,
)


def in_range(
    prefix: bytes, start: bytes = b"", count: int = PREFIX_KEYS_MAX + 1
) -> tuple[bytes, ...]:
    """Return the parameters for `count` keys of a prefix from `start` on."""
    # Keys are UTF-8, which has no such byte.
    return max(prefix, start), prefix + b"\xff", bigint(count)


def tag_of(result: PGresult) -> Tag | None:
    """Decode the result of `tag`; None for too many keys."""
    count = number_of(result, 0, 1)
    return None if count > PREFIX_KEYS_MAX else Tag(number_of(result, 0, 0), count)


def keys_within(sizes: PGresult, count: int, bytes_max: int) -> list[bytes]:
    """Return the first keys of a result of `sizes` that fit the limits, and at least one."""
    keys: list[bytes] = []
    for row in range(min(count, sizes.ntuples)):
        key = sizes.get_value(row, 0) or b""
        bytes_max -= len(key) + number_of(sizes, row, 1)
        if keys and bytes_max < 0:
            break
        keys.append(key)
    return keys
