"""Substitutes for functions that an administrator has revoked from the role.

Servers up to 0.15 needed none of these functions, so such a role must keep working. PostgreSQL
checks the privilege even in a branch that is not taken, so the call must leave the statement.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._connection import Statement
from vaylix_postgres._postgres.probe import RECORDED_START, START
from vaylix_postgres._postgres.revisions import KIND_IN_TRIGGER

if TYPE_CHECKING:
    from vaylix_postgres._connection import Connection

# In the order of their application: the first expression contains the second.
_SUBSTITUTES: Final = {
    # The role then notices no restart, and leaves the record to roles that do.
    START: RECORDED_START,
    b"pg_postmaster_start_time()": b"'epoch'::timestamptz",
    # The trigger then counts as upgraded.
    KIND_IN_TRIGGER: b"NULL::int",
    # The connection then counts as pooled, which ends no transfer early.
    b"pg_backend_pid()": b"NULL::int",
}
WARNING: Final = (
    "the role cannot notice a failover of PostgreSQL, so confirmed writes can be lost and fencing "
    "tokens can fall; grant it EXECUTE on the functions pg_postmaster_start_time and "
    "pg_stat_get_bgwriter_stat_reset_time, and restart the server"
)


def checks_for(connection: Connection) -> dict[bytes, Statement]:
    """Return a check of the privilege for each expression that has no substitute yet."""
    return {
        expression: Statement(b"SELECT %b FROM pg_trigger LIMIT 0" % expression)
        for expression in _SUBSTITUTES
        if expression not in connection.substitutes
    }


async def add_substitutes(connection: Connection) -> None:
    """Add those that the role needs."""
    connection.substitutes |= {
        expression: _SUBSTITUTES[expression]
        for expression, check in checks_for(connection).items()
        if await connection.run_if_allowed(check) is None
    }
