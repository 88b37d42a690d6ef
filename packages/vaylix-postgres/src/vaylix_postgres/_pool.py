"""Idle connections for reuse. There are at most as many as there were concurrent calls."""

from __future__ import annotations

from typing import Final

import psycopg

from vaylix_postgres._connection import Connection
from vaylix_postgres._schema import ensure_schema

__all__ = ["Pool"]

_READ_ONLY: Final = "25006"


class Pool:
    """Connections to a database whose schema exists."""

    def __init__(self, conninfo: str) -> None:
        self._conninfo = conninfo
        self._idle: list[Connection] = []

    async def acquire(self) -> Connection:
        """Return an idle connection, or a new one."""
        while self._idle:
            connection = self._idle.pop()
            if not connection.is_disconnected:
                return connection
            await connection.close()
        connection = await Connection.open(self._conninfo)
        try:
            await ensure_schema(connection)
        except BaseException:
            await connection.close()
            raise
        return connection

    def release(self, connection: Connection) -> None:
        """Keep a connection for the next call."""
        assert connection.is_idle
        self._idle.append(connection)

    async def discard(self, connection: Connection, error: BaseException) -> None:
        """Close a connection that has failed."""
        await connection.close()
        if isinstance(error, psycopg.Error) and error.sqlstate == _READ_ONLY:
            # Another host may have taken over, and the idle connections would read stale data.
            await self.close()

    async def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            await self._idle.pop().close()
