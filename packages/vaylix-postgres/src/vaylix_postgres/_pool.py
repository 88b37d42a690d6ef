"""Idle connections for reuse. There are at most as many as there were concurrent calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._cockroach import Cockroach
from vaylix_postgres._connection import Connection, Statement
from vaylix_postgres._postgres.dialect import Postgres

if TYPE_CHECKING:
    from vaylix_postgres._dialect import Dialect


_VERSION: Final = Statement(b"SELECT version()")


class Pool:
    """Connections to a database whose schema exists, each with the dialect of that database."""

    def __init__(self, conninfo: str) -> None:
        self._conninfo = conninfo
        self._idle: list[tuple[Connection, Dialect]] = []

    async def acquire(self) -> tuple[Connection, Dialect]:
        """Return an idle connection, or a new one."""
        while self._idle:
            connection, dialect = self._idle.pop()
            if not connection.is_disconnected:
                return connection, dialect
            await connection.close()
        connection = await Connection.open(self._conninfo)
        try:
            (version,) = await connection.run(_VERSION)
            is_cockroach = (version.get_value(0, 0) or b"").startswith(b"CockroachDB")
            dialect = Cockroach() if is_cockroach else Postgres()
            await dialect.ensure_schema(connection)
        except BaseException:
            await connection.close()
            raise
        return connection, dialect

    def release(self, connection: Connection, dialect: Dialect) -> None:
        """Keep a connection for the next call."""
        assert connection.is_idle
        self._idle.append((connection, dialect))

    async def discard(self, connection: Connection) -> None:
        """Close a connection that has failed, and the idle ones, which lead to the same host.

        If that host is silent, each would cost a timeout. If another has taken over, they would
        read stale data.
        """
        try:
            await self.close()
        finally:
            await connection.close()

    async def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            await self._idle.pop()[0].close()
