"""The paths of a cluster that submit every read, so that it is confirmed or refused.

While this node leads, their runs go straight to its write path. Otherwise that refuses the runs of
`LeaderPath`, and a `Relay` takes those of `ServePath`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from vaylix_server.write.paths import ConnectionPath

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import ErrorReply
    from vaylix_server.access import AccessState
    from vaylix_server.write.read_barrier import Confirmation
    from vaylix_server.write.run import Run
    from vaylix_server.write.write_path import WritePath


class Relay(Protocol):
    """Gets runs answered with the help of the leader; see `cluster.forwarding.forwarder`."""

    @property
    def is_full(self) -> bool:
        """Whether sessions should stop submitting."""

    def refusal(self) -> ErrorReply | None:
        """Return why a write would be refused at once, None if it would be served."""

    def take(self, run: Run) -> bool:
        """Accept a run; return False if it belongs in the write path of this node."""

    def read_barrier(self, done: Callable[[Confirmation], None], *, is_brief: bool) -> None:
        """See `ConnectionPath`."""

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""

    def when_answered(self, callback: Callable[[], None]) -> None:
        """Call back, at once or later, when the runs that were accepted so far are answered."""


class _ConfirmingPath(ConnectionPath):
    def __init__(self, write_path: WritePath) -> None:
        super().__init__()
        self._write_path = write_path
        self.read_gate.close()

    def read_refusal(self) -> ErrorReply | None:
        """Return why this node serves no data, None if it does."""
        return self._write_path.read_refusal()


class LeaderPath(_ConfirmingPath):
    """The write path, for clients that want no data of a node that does not lead."""

    def refusal(self) -> ErrorReply | None:
        """Return why this node takes no writes, None if it does."""
        return self._write_path.refusal()

    def role_refusal(self) -> ErrorReply | None:
        """Return the same."""
        return self._write_path.refusal()

    def read_barrier(self, done: Callable[[Confirmation], None], *, is_brief: bool = False) -> None:
        """Call `done` after one read index request."""
        self._write_path.read_barrier(done, is_brief=is_brief)

    def submit(self, run: Run) -> None:
        """Accept a run that was admitted in this turn of the loop."""
        self._write_path.submit(run)
        self.is_full = self._write_path.is_full

    def submit_single(self, run: Run) -> None:
        """Do the same for an owner that may be called back before this returns."""
        self._write_path.submit_single(run)
        self.is_full = self._write_path.is_full

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""
        self._write_path.when_capacity(callback)

    def when_applied(self, callback: Callable[[], None]) -> None:
        """Call back, later, once all that was submitted so far is applied or has failed."""
        self._write_path.when_applied(callback)


class ServePath(_ConfirmingPath):
    """Chooses between the write path and the relay. All methods run on the loop's thread."""

    def __init__(self, write_path: WritePath, access: AccessState, relay: Relay) -> None:
        super().__init__(write_path)
        self._access = access
        self._relay = relay
        self.is_served = True
        # Set by the relay while this node leads, and no connection has runs there.
        self.is_direct = False

    @property
    def has_stale_refusals(self) -> bool:
        """Whether this node does not lead, or has only just been elected."""
        return not self.is_direct

    def read_barrier(self, done: Callable[[Confirmation], None], *, is_brief: bool = False) -> None:
        """Call `done` when this node is current, if need be after a failover."""
        self._relay.read_barrier(done, is_brief=is_brief)

    def refusal(self) -> ErrorReply | None:
        """Return why this node neither takes nor forwards writes, None if it does."""
        return self._write_path.refusal() if self.is_direct else self._relay.refusal()

    def submit(self, run: Run) -> None:
        """Accept a run that was admitted in this turn of the loop."""
        run.access_revision = self._access.revision
        run.is_served = True
        if self.is_direct or not self._relay.take(run):
            self._write_path.submit(run)
            self.is_full = self._write_path.is_full
        else:
            self.is_full = self._relay.is_full

    def submit_single(self, run: Run) -> None:
        """Do the same for an owner that may be called back before this returns."""
        if not self.is_direct:
            self.submit(run)
            return
        run.access_revision, run.is_served = self._access.revision, True
        self._write_path.submit_single(run)
        self.is_full = self._write_path.is_full

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""
        if self._write_path.is_full:
            self._write_path.when_capacity(callback)
        else:
            self._relay.when_capacity(callback)

    def when_applied(self, callback: Callable[[], None]) -> None:
        """Call back, later, once all that either path has accepted so far has its outcome."""
        self._relay.when_answered(lambda: self._write_path.when_applied(callback))
