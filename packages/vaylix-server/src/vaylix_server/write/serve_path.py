"""The path of connections that are served on any node of a cluster, as on its leader.

While this node leads, their runs go straight to its write path. Otherwise a `Relay` takes them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from vaylix_server.write.run_path import RunPath

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import ErrorReply
    from vaylix_server.access import AccessState
    from vaylix_server.write.run import Run, RunOwner
    from vaylix_server.write.write_path import WritePath

__all__ = ["Relay", "ServePath"]


class Relay(Protocol):
    """Gets runs answered with the help of the leader; see `cluster.forwarding.forwarder`."""

    @property
    def is_full(self) -> bool:
        """Whether sessions should stop submitting."""

    def refusal(self) -> ErrorReply | None:
        """Return why a write would be refused at once, None if it would be served."""

    def take(self, run: Run) -> bool:
        """Accept a run; return False if it belongs in the write path of this node."""

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""

    def when_answered(self, callback: Callable[[], None]) -> None:
        """Call back, at once or later, when the runs that were accepted so far are answered."""


class ServePath(RunPath):
    """Chooses between the write path and the relay. All methods run on the loop's thread."""

    def __init__(self, write_path: WritePath, access: AccessState, relay: Relay) -> None:
        super().__init__()
        self._write_path = write_path
        self._access = access
        self._relay = relay
        # Set by the relay while this node leads, and no connection has runs there.
        self.is_direct = False
        # Every read is submitted, and confirmed by the path that takes it.
        self.read_gate.is_open = False

    def read_time_ms(self) -> int:
        """Return the time of the write path."""
        return self._write_path.read_time_ms()

    def refusal(self) -> ErrorReply | None:
        """Return why this node neither takes nor forwards writes, None if it does."""
        return self._write_path.refusal() if self.is_direct else self._relay.refusal()

    def note_reader(self, owner: RunOwner) -> None:
        """Record a client that was answered from memory."""
        self._write_path.note_reader(owner)

    def submit(self, run: Run) -> None:
        """Accept a run that was admitted in this turn of the loop."""
        run.access_revision = self._access.revision
        run.is_served = True
        if self.is_direct or not self._relay.take(run):
            self._write_path.submit(run)
            self.is_full = self._write_path.is_full
        else:
            self.is_full = self._relay.is_full

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""
        if self._write_path.is_full:
            self._write_path.when_capacity(callback)
        else:
            self._relay.when_capacity(callback)

    def when_applied(self, callback: Callable[[], None]) -> None:
        """Call back, later, once all that either path has accepted so far has its outcome."""
        self._relay.when_answered(lambda: self._write_path.when_applied(callback))

    async def drain(self) -> None:
        """Return when everything submitted has been answered."""
        await self.wait_applied()
        await self._write_path.drain()
