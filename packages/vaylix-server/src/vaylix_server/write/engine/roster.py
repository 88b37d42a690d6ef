"""The list of the servers of a data engine, for operators. No decision depends on it.

SHOW CLUSTER answers from the list that was read last, so it never waits for the database.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node.internal.system import timeouts
from vaylix_server.write.engine.path import reason_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractAsyncContextManager

    from vaylix_server.interfaces import RosterStore
    from vaylix_server.write.engine.path import EnginePath


# These are not Final, since tests lower them.
REPORT_SECONDS = 5.0
SILENT_MS = 15_000
SERVERS_MAX = 1000
_REMOVAL_SECONDS: Final = 1.0
# Any role that may write the table decides on these texts.
_TEXT_LENGTH_MAX: Final = 300


class ServerReport(msgspec.Struct, frozen=True):
    """The content of a `ServerRow`, as JSON. Readers ignore further fields."""

    host: str = ""
    address: str = "unknown"
    version: str = "unknown"
    is_ready: bool = False


_DECODE_REPORT: Final = msgspec.json.Decoder(ServerReport).decode


class Roster:
    """For the loop's thread. The engine's maintenance reports failures of the database."""

    def __init__(
        self,
        store: RosterStore,
        path: EnginePath,
        lock: Callable[[], AbstractAsyncContextManager[object]],
    ) -> None:
        self._store = store
        self._path = path
        self._lock = lock
        # The name, the report and the age in ms of each server, as of `_read_at`.
        self._servers: list[tuple[str, ServerReport, int]] = []
        self._read_at = 0.0
        self._failure: str | None = "the list has not been read yet"

    async def run(self, name: str, describe: Callable[[], ServerReport]) -> None:
        """Refresh this server's row and the list until cancelled; then remove the row."""
        try:
            while True:
                async with self._lock():
                    content = msgspec.json.encode(describe())
                    # A read-only database still has the list.
                    with suppress(Exception):
                        await self._path.in_time(self._store.report_server(name, content))
                async with self._lock():
                    await self._read()
                await asyncio.sleep(REPORT_SECONDS)
        finally:
            with suppress(Exception):
                async with timeouts.timeout(_REMOVAL_SECONDS):
                    await self._path.in_time(self._store.report_server(name, None))

    def fields(self) -> list[tuple[str, object]]:
        """Return the fields of SHOW CLUSTER. Clients would take `member.` for Raft members."""
        if self._failure is not None:
            return [("servers_unknown", self._failure)]
        since_ms = round((time.monotonic() - self._read_at) * 1000)
        fields: list[tuple[str, object]] = [("server_count", len(self._servers))]
        for name, report, age_ms in self._servers:
            state = "ready" if report.is_ready else "not_ready"
            prefix = f"server.{name[:_TEXT_LENGTH_MAX]}"
            fields += [
                (f"{prefix}.address", report.address[:_TEXT_LENGTH_MAX]),
                (f"{prefix}.version", report.version[:_TEXT_LENGTH_MAX]),
                (f"{prefix}.state", "silent" if age_ms > SILENT_MS else state),
                (f"{prefix}.last_seen_ms", age_ms + since_ms),
            ]
        return fields

    async def _read(self) -> None:
        try:
            rows = await self._path.in_time(self._store.servers(SERVERS_MAX))
        except Exception as error:  # noqa: BLE001  # A plugin may fail in any way.
            self._failure = reason_of(error)
            return
        # A server without a data directory has another name after each start. So of the rows with
        # one host and address, only the newest counts.
        newest: dict[tuple[str, str], tuple[str, ServerReport, int]] = {}
        for row in sorted(rows, key=lambda row: row.age_ms):
            report = _report_of(row.content)
            place = report.host or row.name, report.address
            newest.setdefault(place, (row.name, report, row.age_ms))
        self._servers = sorted(newest.values(), key=lambda server: server[0])
        self._read_at, self._failure = time.monotonic(), None


def _report_of(content: bytes) -> ServerReport:
    try:
        return _DECODE_REPORT(content)
    except (ValueError, msgspec.DecodeError):
        return ServerReport()
