"""Chooses a host by asking each for its role.

libpq goes by the settings that a host reports at the login. PgBouncer reports those of its first
connection for ever: also when its database is gone, or was promoted since.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final, NamedTuple

import psycopg
from psycopg.conninfo import (
    conninfo_attempts_async,
    conninfo_to_dict,
    make_conninfo,
    timeout_from_conninfo,
)
from psycopg.pq import ConnStatus, PGconn, PollingStatus

from vaylix_postgres._connection import Connection, Statement, readiness, text_of
from vaylix_postgres._url import setting_of


class _Refusal(NamedTuple):
    # Finds a host unsuitable.
    query: Statement
    # What libpq goes by instead, for a role that may not run the query.
    settings: tuple[bytes, ...]
    # The text of libpq.
    why: str


# By `target_session_attrs`.
_REFUSALS: Final = {
    "primary": _Refusal(
        Statement(b"SELECT pg_is_in_recovery()"),
        (b"in_hot_standby",),
        "server is in hot standby mode",
    ),
    "read-write": _Refusal(
        Statement(b"SELECT current_setting('transaction_read_only', true) = 'on'"),
        (b"in_hot_standby", b"default_transaction_read_only"),
        "session is read-only",
    ),
}
# A host that accepts the login and then does not answer may be a pooler that is paused or busy.
# With the default timeout, it is asked for as long as PgBouncer lets a query wait.
_ROUNDS_MAX: Final = 60


async def connect(conninfo: str, first: tuple[Statement, ...]) -> Connection:
    """Connect to the first suitable host, and prefetch `first` with the question for its role."""
    given = conninfo_to_dict(conninfo)
    refusal = _REFUSALS.get(setting_of(given, "target_session_attrs"))
    # Only libpq knows the hosts of a service file.
    if refusal is None or setting_of(given, "service"):
        return await _open(conninfo, first, None, None)
    hosts = await conninfo_attempts_async({**given, "target_session_attrs": "any"})
    # A busy pooler may take longer, which matters only if there is another host to try.
    seconds = timeout_from_conninfo(given) if len(hosts) > 1 else None
    failures: list[str] = []
    for _ in range(_ROUNDS_MAX):
        failures, has_timed_out = [], False
        for host in hosts:
            try:
                return await _open(make_conninfo("", **host), first, refusal, seconds)
            except psycopg.Error as error:
                why = text_of(error)
            except TimeoutError:
                why, has_timed_out = "no answer in time", True
            name = ":".join(filter(None, (setting_of(host, "host"), setting_of(host, "port"))))
            failures.append(f"{name}: {why}" if len(hosts) > 1 else why)
        if not has_timed_out:
            break
    raise psycopg.OperationalError("; ".join(failures))


async def refuses_login(conninfo: str) -> bool:
    """Return whether a host answers a login with a refusal. The caller limits the time.

    libpq reports no SQLSTATE for a login, and its message is translated. So a failure counts as a
    refusal if the host has sent a byte. `PQping` could tell as well, but would block the process.
    """
    libpq = PGconn.connect_start(make_conninfo(conninfo, target_session_attrs="any").encode())
    step: int = PollingStatus.WRITING
    has_answered = False
    try:
        while libpq.status not in (ConnStatus.OK, ConnStatus.BAD):
            has_answered |= await _has_input(
                libpq.socket, for_writing=step == PollingStatus.WRITING
            )
            step = libpq.connect_poll()
        return has_answered and libpq.status == ConnStatus.BAD
    finally:
        libpq.finish()


async def _has_input(descriptor: int, *, for_writing: bool) -> bool:
    """Wait until a socket is ready; return whether it has unread bytes."""
    with readiness(descriptor, for_writing=for_writing) as ready:
        await ready.wait()
    with suppress(OSError), socket.socket(fileno=socket.dup(descriptor)) as copy:
        copy.settimeout(0)
        return bool(copy.recv(1, socket.MSG_PEEK))
    return False


async def _open(
    conninfo: str, first: tuple[Statement, ...], refusal: _Refusal | None, seconds: int | None
) -> Connection:
    connection = await Connection.open(conninfo)
    try:
        async with asyncio.timeout(seconds):
            await connection.prefetch(*first, *([refusal.query] if refusal else []))
            if refusal is not None:
                await _require_suitable(connection, refusal)
    except BaseException:
        await connection.close(cancels=False)
        raise
    return connection


async def _require_suitable(connection: Connection, refusal: _Refusal) -> None:
    if (answer := await connection.run_if_allowed(refusal.query)) is None:
        is_refused = any(map(connection.has_reported, refusal.settings))
    else:
        is_refused = answer.get_value(0, 0) == b"\x01"
    if is_refused:
        raise psycopg.OperationalError(f"connection failed: {refusal.why}")
