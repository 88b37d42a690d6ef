"""The data engine of a server: whether it works, its dead keys, SCAN, and the reads of WAIT.

Maintenance runs every few seconds, and every second after a failure. It writes something,
so a failure shows before clients meet it, and its end shows without them.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_server.errors import SettingsError
from vaylix_server.interfaces import (
    EngineKeys,
    EngineStore,
    EngineUnavailableError,
    OutcomeUnknownError,
)
from vaylix_server.system.plugin_objects import check_members
from vaylix_server.telemetry.event_log import trace_of
from vaylix_server.write.engine.clock import EngineClock
from vaylix_server.write.engine.path import EnginePath, reason_of
from vaylix_storage import Excerpt, fetch_count, scan_position

if TYPE_CHECKING:
    from collections.abc import Collection

    from vaylix_protocol import ErrorReply
    from vaylix_server.access import AccessState
    from vaylix_server.interfaces import DataEngine
    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.telemetry.problems import Problems
    from vaylix_storage import ScanPage
    from vaylix_storage.commands import Scan


_PROBLEM: Final = "data_engine"
MAINTAIN_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 1.0
# At once: each may take a connection, of which a database has fewer than a server has clients.
_SCANS_MAX: Final = 4
_EXPECTED: Final = (EngineUnavailableError, OutcomeUnknownError, TimeoutError)


def open_store(record: DataEngine, settings: Settings, log: EventLog | None = None) -> EngineStore:
    """Return the store, which is not connected yet; raises `ServerError`."""
    assert settings.data_engine_url is not None
    if settings.max_key_bytes > record.key_bytes_max:
        raise SettingsError(
            f"--data-engine {record.name} limits keys to {record.key_bytes_max} bytes; "
            f"set --max-key-bytes to that or less"
        )
    try:
        store = record.open(settings.data_engine_url)
    except ValueError as error:
        raise SettingsError(f"invalid value *** for --data-engine-url: {error}") from None
    essential = ("read", "transact", "tend", "close")
    check_members(store, EngineStore, f"--data-engine {record.name}", essential, log)
    return store


class Engine:
    """An engine in use. Create it on the loop; `start`, then `close`."""

    def __init__(
        self,
        record: DataEngine,
        store: EngineStore,
        settings: Settings,
        *,
        access: AccessState,
        metrics: Metrics,
        problems: Problems,
        log: EventLog,
    ) -> None:
        self._store = store
        self.record = record
        self._problems = problems
        self._log = log
        self._timeout_seconds = settings.replication_ack_timeout_ms / 1000
        self.path = EnginePath(
            record.name,
            self._store,
            access=access,
            clock=EngineClock(self._log_clock_set_back),
            metrics=metrics,
            value_bytes_max=settings.max_value_bytes,
            timeout_seconds=self._timeout_seconds,
            on_trouble=self._report,
        )
        self._excerpt = Excerpt()
        self._scans = asyncio.Semaphore(_SCANS_MAX)
        self._trouble = asyncio.Event()
        self._tending: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Try the engine once; if it is unavailable, start anyway and retry periodically."""
        pause = await self._maintain()
        self._tending = asyncio.create_task(self._maintain_for_ever(pause))

    async def close(self) -> None:
        """Close the connections to the engine; nothing may be submitted any more."""
        if self._tending is not None:
            self._tending.cancel()
            await asyncio.wait((self._tending,))
        await self.path.close()
        with suppress(*_EXPECTED):
            async with asyncio.timeout(self._timeout_seconds):
                await self._store.close()

    async def scan(self, command: Scan) -> ScanPage | ErrorReply:
        """Return a page of keys, behind all that was submitted so far."""
        applied = asyncio.Event()
        self.path.when_applied(applied.set)
        await applied.wait()
        try:
            return await self.path.in_time(self._fetch_page(command))
        except _EXPECTED as error:
            self._report(error)
            return self.path.unavailable(error)

    async def live_revisions(self, keys: Collection[bytes]) -> dict[bytes, int] | ErrorReply:
        """Return the revisions of those keys that are alive, as of one moment since the call."""
        named = EngineKeys(keys, without_value=keys, value_bytes_max=0, with_revisions=True)
        asked_ms = self.path.loop_ms()
        try:
            view = await self.path.in_time(self._store.read(named))
        except Exception as error:  # noqa: BLE001  # A plugin may fail in any way.
            self._report(error)
            return self.path.unavailable(error)
        now_ms = self.path.time_of(view, asked_ms)
        return {
            key: entry.revision
            for key, entry in view.entries.items()
            if not 0 < entry.expires_at_ms <= now_ms
        }

    async def _fetch_page(self, command: Scan) -> ScanPage:
        fetched, page = 0, None
        while page is None:
            fetched = fetch_count(command, fetched)
            async with self._scans:
                asked_ms = self.path.loop_ms()
                view = await self._store.scan(scan_position(command), fetched)
            now_ms = self.path.time_of(view, asked_ms)
            page = self._excerpt.scan(command, view.entries, fetched, now_ms)
        return page

    async def _maintain_for_ever(self, pause_seconds: float) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_seconds):
                    await self._trouble.wait()
            pause_seconds = await self._maintain()

    async def _maintain(self) -> float:
        """Run maintenance once; return the seconds until the next run."""
        had_trouble = self._trouble.is_set()
        self._trouble.clear()
        try:
            removed = await self.path.in_time(self._store.tend())
        except Exception as error:  # noqa: BLE001  # A plugin may fail in any way.
            self._report(error)
            self._trouble.clear()
            return RETRY_SECONDS
        self.path.resume()
        if had_trouble or self._trouble.is_set():
            # A full disk may have space for this small write, and none for those of clients.
            return RETRY_SECONDS
        self._problems.resolve(_PROBLEM)
        return 0.0 if removed else MAINTAIN_SECONDS

    def _log_clock_set_back(self, by_ms: int) -> None:
        self._log.warning(
            "server.engine",
            f"the clock of --data-engine {self.record.name} went back by {by_ms / 1000:.1f} "
            "seconds, and expiry follows it; a time to live that was set before ends that much "
            "later; check the time synchronization of the database",
        )

    def _report(self, error: BaseException) -> None:
        if not isinstance(error, _EXPECTED):
            self._log.error("server.engine", f"a defect: {trace_of(error)}")
        self._problems.report(
            _PROBLEM,
            f"{self.record.name}: {reason_of(error)}; no key can be written until it works again",
            stops_service=True,
        )
        self._trouble.set()
