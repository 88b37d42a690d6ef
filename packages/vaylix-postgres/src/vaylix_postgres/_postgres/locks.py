"""The limits on locks of write transactions.

A write waits for a lock only briefly, and then starts again. So no backend stays in the queue of a
lock after its server is gone, and a commit needs no cancel.
"""

from __future__ import annotations

from typing import Final

from vaylix_postgres._connection import Statement

LIMITS: Final = (
    Statement(b"SET LOCAL lock_timeout = '500ms'"),
    # A server that vanishes in a transaction would keep its locks until TCP times out.
    Statement(b"SET LOCAL idle_in_transaction_session_timeout = '5s'"),
)
# In ms, as the URL, the role or the database sets it; 0 for no limit.
CONFIGURED_TIMEOUT: Final = Statement(
    b"SELECT (extract(epoch FROM current_setting('lock_timeout')::interval) * 1000)::bigint"
)
