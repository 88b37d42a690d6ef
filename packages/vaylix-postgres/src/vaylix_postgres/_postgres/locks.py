"""The limits on locks of write transactions.

A write waits for a row only briefly, and then starts again. So no backend stays in the queue of a
lock after its server is gone, and a commit needs no cancel.

A lost server must not keep its locks. PostgreSQL ends a session that is idle, but has no timeout
for one that is stalled in the middle of a request or a reply. The other servers end such a session.
Its `transaction_timeout` would also end the wait for a synchronous standby.

The database does not show whether a transfer is slow or has stopped. So a server with a raised
timeout states in each statement how much longer its transfers may take. Each statement also names
its server. A server runs its maintenance early during a slow write, on another connection. That
shows that it is alive, and its transfer then gets its whole timeout. A pooler hides that
connection, so a server behind one always asks for its whole timeout. If that server is lost, the
writes that wait for it can time out once.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Final

from vaylix_postgres._connection import Connection, Statement, StatementError

# Not Final: tests change these three. The first is for a write that waits for a lock, which then
# succeeds before the default timeouts of the ports, as do the writes that queue behind it.
STALLED_SECONDS_FOR_WRITE = 2.5
# A slow transfer that delays no write gets more time.
STALLED_SECONDS_FOR_SWEEP = 8.0
# A live server ends the transfer by itself after this time.
STALLED_SECONDS_IF_ALIVE = 5.0
# The timeout of a server that these limits suit.
_USUAL_TIMEOUT_SECONDS: Final = 5.0
LIMITS: Final = (
    Statement(b"SET LOCAL lock_timeout = '500ms'"),
    # A server that vanishes in a transaction would keep its locks until TCP times out.
    Statement(b"SET LOCAL idle_in_transaction_session_timeout = '5s'"),
)
# Those who wait for a row race for it, but this lock is granted in order. It protects no data.
JOIN_QUEUE: Final = (
    Statement(b"SET LOCAL lock_timeout = '3s'"),
    Statement(
        b"SELECT pg_advisory_xact_lock("
        b"x'7661796d00000000'::bigint | 'vaylix_care'::regclass::oid::bigint)"
    ),
)
# In ms, as the URL, the role or the database sets it; 0 for no limit.
CONFIGURED_TIMEOUT: Final = Statement(
    b"SELECT (extract(epoch FROM current_setting('lock_timeout', true)::interval) * 1000)::bigint"
)
IS_BACKEND: Final = b"SELECT WHERE pg_backend_pid() = %d"
# The statements of other programs have no mark, so the last condition is NULL for them.
_END_STALLED: Final = b"""
SELECT pg_terminate_backend(pid) FROM pg_stat_activity AS stalled
WHERE datname = current_database() AND backend_xid IS NOT NULL
    AND state = 'active' AND wait_event IN ('ClientRead', 'ClientWrite')
    AND extract(epoch FROM now() - state_change)
        > substring(query FROM '^/[*] vaylix [+]([0-9]+)s ')::numeric + CASE WHEN EXISTS (
            SELECT FROM pg_stat_activity AS other
            WHERE other.pid <> stalled.pid AND other.query_start > stalled.xact_start + '0.5s'
                AND split_part(other.query, '*/', 1) = split_part(stalled.query, '*/', 1)
        ) THEN %g ELSE %g END"""


def mark_for(name: bytes, timeout_seconds: float, *, is_pooled: bool) -> bytes:
    """Return the `Connection.mark` of a server that waits so long for a call."""
    further_seconds = max(0, timeout_seconds - _USUAL_TIMEOUT_SECONDS)
    if is_pooled:
        further_seconds += STALLED_SECONDS_IF_ALIVE - STALLED_SECONDS_FOR_WRITE
    return b"/* vaylix +%ds %b */ " % (math.ceil(further_seconds), name)


def end_stalled_statement(seconds: float) -> Statement:
    """Return the statement of `end_stalled_sessions`."""
    return Statement(_END_STALLED % (max(seconds, STALLED_SECONDS_IF_ALIVE), seconds))


async def end_stalled_sessions(connection: Connection, seconds: float) -> None:
    """End the write transactions that have waited so long for the rest of a transfer."""
    # The role may lack the privilege.
    with suppress(StatementError):
        await connection.run(end_stalled_statement(seconds))
