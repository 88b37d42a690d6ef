"""Chooses a host by asking each for its role.

libpq goes by the settings that a host reports at the login. PgBouncer reports those of its first
connection for ever: also when its database is gone, or was promoted since.
"""

from __future__ import annotations

import asyncio
from typing import Final

import psycopg
from psycopg.conninfo import (
    conninfo_attempts_async,
    conninfo_to_dict,
    make_conninfo,
    timeout_from_conninfo,
)

from vaylix_postgres._connection import Connection, Statement, text_of
from vaylix_postgres._url import setting_of

# Prefetched with the role of a host, since each new connection asks for it next.
VERSION: Final = Statement(b"SELECT version()")
# By `target_session_attrs`: the query that finds a host unsuitable, and libpq's text for that.
_REFUSALS: Final = {
    "primary": (b"SELECT pg_is_in_recovery()", "server is in hot standby mode"),
    "read-write": (
        b"SELECT current_setting('transaction_read_only', true) = 'on'",
        "session is read-only",
    ),
}
# A host that accepts the login and then does not answer may be a pooler that is paused or busy.
# With the default timeout, it is asked for as long as PgBouncer lets a query wait.
_ROUNDS_MAX: Final = 60


async def connect(conninfo: str) -> Connection:
    """Connect to the first suitable host."""
    given = conninfo_to_dict(conninfo)
    refusal = _REFUSALS.get(setting_of(given, "target_session_attrs"))
    # Only libpq knows the hosts of a service file.
    if refusal is None or setting_of(given, "service"):
        return await Connection.open(conninfo)
    hosts = await conninfo_attempts_async({**given, "target_session_attrs": "any"})
    # A busy pooler may take longer, which matters only if there is another host to try.
    seconds = timeout_from_conninfo(given) if len(hosts) > 1 else None
    failures: list[str] = []
    for _ in range(_ROUNDS_MAX):
        failures, has_timed_out = [], False
        for host in hosts:
            try:
                connection = await _open_unless(make_conninfo("", **host), *refusal, seconds)
                return connection or await Connection.open(conninfo)
            except psycopg.Error as error:
                why = text_of(error)
            except TimeoutError:
                why, has_timed_out = "no answer in time", True
            name = ":".join(filter(None, (setting_of(host, "host"), setting_of(host, "port"))))
            failures.append(f"{name}: {why}" if len(hosts) > 1 else why)
        if not has_timed_out:
            break
    raise psycopg.OperationalError("; ".join(failures))


async def _open_unless(
    conninfo: str, query: bytes, why: str, seconds: int | None
) -> Connection | None:
    """Return None if the role may not run the query, which leaves the choice to libpq."""
    connection = await Connection.open(conninfo)
    try:
        async with asyncio.timeout(seconds):
            await connection.prefetch(VERSION, Statement(query))
            answer = await connection.run_if_allowed(Statement(query))
    except BaseException:
        await connection.close(cancels=False)
        raise
    if answer is not None and answer.get_value(0, 0) != b"\x01":
        return connection
    await connection.close()
    if answer is None:
        return None
    raise psycopg.OperationalError(f"connection failed: {why}")
