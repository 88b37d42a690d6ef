"""Substitutes for the defaults that an administrator has revoked from the role.

Hardened databases revoke them, and such a role must keep working. PostgreSQL
checks a privilege even in a branch that is not taken, so the call must leave the statement. One
query asks for all of them, since each refusal would cost a round trip. A role that may not run
that query tries the functions, and later connections skip what it was denied.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_postgres._connection import NO_PRIVILEGE, Statement, StatementError
from vaylix_postgres._postgres.bulk import IS_RUNNING
from vaylix_postgres._postgres.probe import RECORDED_START, START
from vaylix_postgres._postgres.revisions import FIND_CACHE, KIND_IN_TRIGGER

if TYPE_CHECKING:
    from vaylix_postgres._connection import Connection


class _Need(NamedTuple):
    """A privilege: the condition that the role has it, and a statement that fails without it."""

    condition: bytes
    trial: Statement


def _calling(calls: bytes, *functions: bytes) -> _Need:
    checks = (b"has_function_privilege('pg_catalog.%b', 'EXECUTE')" % each for each in functions)
    return _Need(b" AND ".join(checks), Statement(b"SELECT %b LIMIT 0" % calls))


_START_TIME: Final = b"pg_postmaster_start_time()"
_RESET_TIME: Final = b"pg_stat_get_bgwriter_stat_reset_time()"
_PID: Final = b"pg_backend_pid()"
_READS_TRIGGER: Final = _calling(
    b"strpos(pg_get_functiondef(0), '')", b"strpos(text, text)", b"pg_get_functiondef(oid)"
)
_TRIES_LOCK: Final = _calling(
    b"pg_try_advisory_xact_lock_shared(0)", b"pg_try_advisory_xact_lock_shared(bigint)"
)
_READS_SEQUENCES: Final = _Need(
    b"has_table_privilege(to_regclass('pg_sequence'), 'SELECT')",
    Statement(b"SELECT FROM pg_sequence LIMIT 0"),
)
# An expression, its substitute, and the privilege with which the role needs none. In the order of
# their application: the first expression contains the second.
_SUBSTITUTES: Final = (
    # The role then notices no restart, and leaves the record to roles that do.
    (START, RECORDED_START, _calling(_START_TIME + b", " + _RESET_TIME, _START_TIME, _RESET_TIME)),
    (_START_TIME, b"'epoch'::timestamptz", _calling(_START_TIME, _START_TIME)),
    # The trigger then counts as upgraded.
    (KIND_IN_TRIGGER, b"NULL::int", _READS_TRIGGER),
    # The connection then counts as pooled, which ends no transfer early.
    (_PID, b"NULL::int", _calling(_PID, _PID)),
    # These checks then find nothing. Their substitutes differ, since they are prefetched together.
    (IS_RUNNING.sql, b"SELECT 1 LIMIT 0", _TRIES_LOCK),
    (FIND_CACHE, b"SELECT 2 LIMIT 0", _READS_SEQUENCES),
)
PRIVILEGES: Final = Statement(b"SELECT " + b", ".join(need.condition for *_, need in _SUBSTITUTES))
WARNING: Final = (
    "the role cannot notice a failover of PostgreSQL, so confirmed writes can be lost and fencing "
    "tokens can fall; grant it EXECUTE on the functions pg_postmaster_start_time and "
    "pg_stat_get_bgwriter_stat_reset_time, and restart the server"
)


async def set_substitutes(connection: Connection, denied: set[Statement]) -> None:
    """Set those that the role needs."""
    granted = None if PRIVILEGES in denied else await connection.run_if_allowed(PRIVILEGES)
    if granted is None:
        denied.add(PRIVILEGES)
        await _try_all(connection, denied)
    connection.substitutes = {
        expression: substitute
        for column, (expression, substitute, need) in enumerate(_SUBSTITUTES)
        if (need.trial in denied if granted is None else granted.get_value(0, column) != b"\x01")
    }


async def _try_all(connection: Connection, denied: set[Statement]) -> None:
    while trials := [need.trial for *_, need in _SUBSTITUTES if need.trial not in denied]:
        try:
            await connection.run(*trials)
        except StatementError as error:
            if error.sqlstate != NO_PRIVILEGE:
                raise
            denied.add(trials[error.position])
        else:
            return
