"""All open connections, and which of them are served."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from vaylix_node.internal.system import timeouts
from vaylix_server.connections.outbox import Outbox
from vaylix_server.connections.value_gate import ValueGate
from vaylix_server.status.clients import OpenConnection
from vaylix_server.wire_protocols import SpareSlot

if TYPE_CHECKING:
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.telemetry.problems import Problems


# Connections beyond the slots that may wait for their hello or their refusal.
BEYOND_SLOTS_MAX = 64
# So many of them may serve one short request, such as a health check or a renewal.
SPARE_SLOTS = {SpareSlot.CHECK: 8, SpareSlot.WRITE: 32}
# How long HEALTH reports a refusal. A single one ends before the alert on degraded nodes fires.
REFUSAL_REPORT_SECONDS = 30.0


class RegisteredSession(OpenConnection, Protocol):
    """The session, as the registry sees it."""

    number: int

    def is_in_first_login(self) -> bool:
        """Return whether an unauthenticated client waits for its first password check."""

    def awaits_client(self) -> bool:
        """Return whether nothing can be done until the client sends or reads more."""


class SessionRegistry:
    """Gives slots to connections. All methods run on the loop's thread.

    A connection is a session from its start, gets a slot with its hello, and keeps it for certain
    from its login on. Until then it can be evicted by a new client that needs its slot.
    """

    def __init__(self, *, slots: int, metrics: Metrics, problems: Problems) -> None:
        self.slots = slots
        self.outbox = Outbox()
        self.value_gate = ValueGate()
        self._metrics = metrics
        self._problems = problems
        # Counted as refused, and not closed yet.
        self._refused: set[RegisteredSession] = set()
        self._report_timer: asyncio.TimerHandle | None = None
        # By number, oldest first.
        self.members: dict[int, RegisteredSession] = {}
        self._admitted: set[RegisteredSession] = set()
        # Oldest first.
        self._spare: dict[SpareSlot, dict[RegisteredSession, None]] = {
            each: {} for each in SpareSlot
        }
        # Members without a login, oldest first.
        self._unauthenticated: dict[RegisteredSession, None] = {}
        self._all_gone = asyncio.Event()
        self._all_gone.set()
        self._stopping = False

    def add(self, session: RegisteredSession) -> None:
        """Add a new connection; with too many of them, close the oldest unauthenticated one."""
        self._metrics.connections_accepted += 1
        self._metrics.connections_active += 1
        session.number = self._metrics.connections_accepted
        self.members[session.number] = session
        self._unauthenticated[session] = None
        self._all_gone.clear()
        if self._stopping:
            session.abort()
        elif len(self.members) > self.slots + BEYOND_SLOTS_MAX:
            # Thus idle connections, however many, keep no client out.
            oldest = next(iter(self._unauthenticated))
            del self._unauthenticated[oldest]
            if len(self._admitted) >= self.slots:
                self.note_refusal(oldest)
            oldest.abort()

    def admit(self, session: RegisteredSession) -> bool:
        """Give a slot to a connection that has sent its hello; return False if there is none.

        When all are in use, the oldest unauthenticated client is evicted, however active it is.
        Only its first password check protects it: without that, many clients that reconnect after
        a restart would evict each other for ever.
        """
        if len(self._admitted) >= self.slots:
            candidates = (each for each in self._unauthenticated if each in self._admitted)
            oldest = next((each for each in candidates if not each.is_in_first_login()), None)
            if oldest is None:
                return False
            self._admitted.remove(oldest)
            oldest.end("evicted for another client: it had not logged in")
        self._admitted.add(session)
        return True

    def admit_spare(self, session: RegisteredSession, pool: SpareSlot) -> bool:
        """Do the same with spare slots. The oldest holder whose client keeps it waiting is evicted.

        A login is no protection here: by default no timeout ends an upload that has stalled.
        """
        holders = self._spare[pool]
        if len(holders) >= SPARE_SLOTS[pool]:
            oldest = next((each for each in holders if each.awaits_client()), None)
            if oldest is None:
                return False
            del holders[oldest]
            oldest.end("evicted for another client: it had stalled in a spare connection slot")
        holders[session] = None
        return True

    def note_refusal(self, session: RegisteredSession) -> None:
        """Count and report a connection that is closed because all slots are in use."""
        if session in self._refused:
            return
        self._refused.add(session)
        self._metrics.connections_refused += 1
        self._problems.report(
            "connections_refused",
            f"clients were refused at the limit of {self.slots} connections; raise "
            "--max-connections, or find the holders with SHOW CLIENTS",
        )
        if self._report_timer is not None:
            self._report_timer.cancel()
        self._report_timer = asyncio.get_running_loop().call_later(
            REFUSAL_REPORT_SECONDS, self._problems.resolve, "connections_refused"
        )

    def has_slot(self, session: RegisteredSession) -> bool:
        """Return whether a connection holds a slot; peers and local clients need none."""
        return session in self._admitted

    def note_unauthenticated(self, session: RegisteredSession) -> None:
        """Record that a connection has no login, or none any more."""
        self._unauthenticated[session] = None

    def note_login(self, session: RegisteredSession) -> None:
        """Let a connection keep its slot."""
        self._unauthenticated.pop(session, None)

    def remove(self, session: RegisteredSession) -> None:
        """Forget a connection that has been lost."""
        self._metrics.connections_active -= 1
        self._metrics.connections_completed += 1
        self.members.pop(session.number, None)
        self._unauthenticated.pop(session, None)
        self._admitted.discard(session)
        self._refused.discard(session)
        for holders in self._spare.values():
            holders.pop(session, None)
        if not self.members:
            self._all_gone.set()

    def begin_stop(self) -> None:
        """Ask all sessions to finish, and close new connections at once."""
        self._stopping = True
        if self._report_timer is not None:
            self._report_timer.cancel()
        for session in list(self.members.values()):
            session.stop()

    async def wait_until_empty(self, *, timeout_seconds: float) -> None:
        """Return when all sessions have ended; abort those that take longer."""
        try:
            async with timeouts.timeout(timeout_seconds):
                await self._all_gone.wait()
        except TimeoutError:
            for session in list(self.members.values()):
                session.abort()
            await self._all_gone.wait()
