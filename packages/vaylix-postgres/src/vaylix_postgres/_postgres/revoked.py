"""Substitutes for functions that an administrator has revoked from the role.

Servers up to 0.15 needed none of these functions, so such a role must keep working. PostgreSQL
checks the privilege even in a branch that is not taken, so the call must leave the statement.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._connection import Statement
from vaylix_postgres._postgres.probe import RECORDED_START, START

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_postgres._connection import Connection

# In the order of their application: the first expression contains the second.
_SUBSTITUTES: Final = {
    # The role then notices no restart, and leaves the record to roles that do.
    START: RECORDED_START,
    b"pg_postmaster_start_time()": b"'epoch'::timestamptz",
    # The trigger then counts as upgraded.
    b"pg_get_functiondef(tgfoid)": b"NULL::text",
}
WARNING: Final = (
    "the role cannot notice a failover of PostgreSQL, so confirmed writes can be lost and fencing "
    "tokens can fall; grant it EXECUTE on the functions pg_postmaster_start_time and "
    "pg_stat_get_bgwriter_stat_reset_time, and restart the server"
)


async def find_substitutes(connection: Connection) -> dict[bytes, bytes]:
    """Return `Connection.substitutes` for the role. The usual role needs one round trip."""
    if await _may_evaluate(connection, _SUBSTITUTES):
        return {}
    return {
        expression: substitute
        for expression, substitute in _SUBSTITUTES.items()
        if not await _may_evaluate(connection, [expression])
    }


async def _may_evaluate(connection: Connection, expressions: Iterable[bytes]) -> bool:
    check = Statement(b"SELECT %b FROM pg_trigger LIMIT 0" % b", ".join(expressions))
    return await connection.run_if_allowed(check) is not None
