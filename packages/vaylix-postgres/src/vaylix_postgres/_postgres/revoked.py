"""Substitutes for the defaults that an administrator has revoked from the role.

Servers up to 0.15 needed none of these privileges, so such a role must keep working. PostgreSQL
checks a privilege even in a branch that is not taken, so the call must leave the statement. One
query asks for all of them, since each refusal would cost a round trip.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._connection import Statement
from vaylix_postgres._postgres.bulk import IS_RUNNING
from vaylix_postgres._postgres.probe import RECORDED_START, START
from vaylix_postgres._postgres.revisions import FIND_CACHE, KIND_IN_TRIGGER

if TYPE_CHECKING:
    from vaylix_postgres._connection import Connection


def _may_call(*functions: bytes) -> bytes:
    return b" AND ".join(
        b"has_function_privilege('pg_catalog.%b', 'EXECUTE')" % each for each in functions
    )


_START_TIME: Final = b"pg_postmaster_start_time()"
# An expression, its substitute, and the condition under which the role needs none. In the order of
# their application: the first expression contains the second.
_SUBSTITUTES: Final = (
    # The role then notices no restart, and leaves the record to roles that do.
    (START, RECORDED_START, _may_call(_START_TIME, b"pg_stat_get_bgwriter_stat_reset_time()")),
    (_START_TIME, b"'epoch'::timestamptz", _may_call(_START_TIME)),
    # The trigger then counts as upgraded.
    (KIND_IN_TRIGGER, b"NULL::int", _may_call(b"strpos(text, text)", b"pg_get_functiondef(oid)")),
    # The connection then counts as pooled, which ends no transfer early.
    (b"pg_backend_pid()", b"NULL::int", _may_call(b"pg_backend_pid()")),
    # These checks then find nothing. Their substitutes differ, since they are prefetched together.
    (IS_RUNNING.sql, b"SELECT 1 LIMIT 0", _may_call(b"pg_try_advisory_xact_lock_shared(bigint)")),
    (FIND_CACHE, b"SELECT 2 LIMIT 0", b"has_table_privilege(to_regclass('pg_sequence'), 'SELECT')"),
)
PRIVILEGES: Final = Statement(b"SELECT " + b", ".join(check for *_, check in _SUBSTITUTES))
WARNING: Final = (
    "the role cannot notice a failover of PostgreSQL, so confirmed writes can be lost and fencing "
    "tokens can fall; grant it EXECUTE on the functions pg_postmaster_start_time, "
    "pg_stat_get_bgwriter_stat_reset_time and has_function_privilege(text, text), and restart the "
    "server"
)


async def set_substitutes(connection: Connection) -> None:
    """Set those that the role needs. A role that may not ask for its privileges gets all."""
    granted = await connection.run_if_allowed(PRIVILEGES)
    connection.substitutes = {
        expression: substitute
        for column, (expression, substitute, _) in enumerate(_SUBSTITUTES)
        if granted is None or granted.get_value(0, column) != b"\x01"
    }
