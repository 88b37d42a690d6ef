"""The queries on the index of keys.

A tag is a digest of the live keys and their revisions, and their number. The highest revision would
miss a write that takes its revision early and commits late.

All queries use the time of their transaction, so that a page and its tag agree on expiry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._arrays import bigint
from vaylix_postgres._connection import Statement
from vaylix_postgres._dialect import BEFORE_KINDS, NUMBERS, PrefixQueries, Row, number_of
from vaylix_protocol import PREFIX_KEYS_MAX, Tag

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult


_DIGESTS: Final = 1 << 52
_TAG: Final = b"SELECT mod(sum(%b), %d)::int8, count(*) FROM (SELECT * %b) AS live"
_LISTING: Final = b"""
SELECT key, CASE WHEN octet_length(value) <= %b THEN value END, %b, octet_length(value), %b %b"""

_POSTGRES_DIGEST: Final = b"""
('x' || left(encode(sha256(key || int8send(revision)), 'hex'), 13))::bit(52)::bigint"""
_POSTGRES_NOW: Final = b"SELECT (extract(epoch FROM now()) * 1000)::bigint"
_POSTGRES_RANGE: Final = b"FROM {table} WHERE key >= $1::bytea AND key < $2::bytea"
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
    tag=_TAG % (_POSTGRES_DIGEST, _DIGESTS, _POSTGRES_LIVE),
    # The upgrade adds the index before the kinds.
    listing=BEFORE_KINDS % (_LISTING % (b"$4::bigint", NUMBERS, _POSTGRES_DIGEST, _POSTGRES_LIVE))
    + b" ORDER BY key",
    row_count=b"SELECT count(*) FROM (SELECT %b ORDER BY key LIMIT $3::bigint) AS found"
    % _POSTGRES_RANGE,
    # OFFSET keeps the planner from walking the primary key instead.
    scan=b"""
SELECT key, ''::bytea, version, expires_at_ms, revision FROM (SELECT * %b OFFSET 0) AS found
WHERE position >= $4::bigint ORDER BY position, key LIMIT $3::bigint"""
    % _POSTGRES_RANGE,
)

_COCKROACH_DIGEST: Final = b"fnv64a(sha256(id, revision::STRING::BYTES)) & %d" % (_DIGESTS - 1)
_COCKROACH_NOW: Final = b"(now()::DECIMAL * 1000)::INT8"
_COCKROACH_RANGE: Final = (
    b"FROM {table}@vaylix_entries_key WHERE key >= $1:::BYTES AND key < $2:::BYTES"
)
_COCKROACH_LIVE: Final = (
    b"%b AND version <> 0 AND expires_at_ms NOT BETWEEN 1 AND %b ORDER BY key LIMIT $3:::INT8"
    % (
        _COCKROACH_RANGE,
        _COCKROACH_NOW,
    )
)
COCKROACH_PREFIXES: Final = PrefixQueries(
    settings=(),
    now=Statement(b"SELECT " + _COCKROACH_NOW),
    tag=_TAG % (_COCKROACH_DIGEST, _DIGESTS, _COCKROACH_LIVE),
    listing=_LISTING % (b"$4:::INT8", NUMBERS, _COCKROACH_DIGEST, _COCKROACH_LIVE),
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


def tag_of_listing(listing: PGresult) -> Tag | None:
    """Return the tag of a prefix that is listed whole, which saves the database a second pass."""
    count = listing.ntuples
    digest = sum(number_of(listing, row, 7) for row in range(count)) % _DIGESTS
    return None if count > PREFIX_KEYS_MAX else Tag(digest, count)


def rows_within(
    listing: PGresult, count: int, bytes_max: int
) -> tuple[dict[bytes, Row], list[bytes]]:
    """Return the first rows that fit the limits, at least one, and those that lack their value."""
    rows: dict[bytes, Row] = {}
    unfetched: list[bytes] = []
    for row in range(min(count, listing.ntuples)):
        key, value = listing.get_value(row, 0) or b"", listing.get_value(row, 1)
        *numbers, size = [number_of(listing, row, column) for column in range(2, 7)]
        bytes_max -= len(key) + size
        if rows and bytes_max < 0:
            break
        rows[key] = Row(value or b"", *numbers)
        if value is None:
            unfetched.append(key)
    return rows, unfetched
