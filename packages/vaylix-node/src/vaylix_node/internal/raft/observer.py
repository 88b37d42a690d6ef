"""What the driver needs of its owner: a state machine, and observers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_replication import Configuration
    from vaylix_storage import Batch


class Machine(Protocol):
    """The replicated state. Called on the loop's thread; an exception stops the node."""

    def apply(self, batch: Batch) -> bool | None:
        """Apply the next committed batch, of any kind.

        Return True to let the event loop run first. The next call then has the same batch, unless
        `restore` comes before it.
        """

    def restore(self) -> Iterator[None]:
        """Replace the state with the newest snapshot; the event loop runs between two steps."""

    def find_shortage(self, size_bytes: int, item_count: int) -> str | None:
        """Return why memory cannot hold a snapshot of this size; called on the log thread."""


class Observer:
    """Gets the events of a driver, on the loop's thread. Each method does nothing by default."""

    def on_tick(self) -> None:
        """Do the periodic work; called about every 100 ms."""

    def on_progress(self) -> None:
        """Follow the driver, which has processed the output of the core."""

    def on_capacity(self) -> None:
        """Propose the next batch, since `Driver.is_busy` or `has_tasks` may have ended."""

    def on_lead(self) -> None:
        """Confirm reads from now on: this node has won an election."""

    def on_elected(self) -> None:
        """Prepare for writes, which this leader accepts from now on."""

    def on_step_down(self) -> None:
        """Refuse the reads that wait: this node does not lead any more."""

    def on_configuration(self, configuration: Configuration, *, is_committed: bool) -> None:
        """Adopt the members that the log names."""

    def on_snapshot_received(self, index: int) -> None:
        """Prepare for the installation of a leader's snapshot, which ends with this entry."""

    def on_diverged_peer(self, node_id: str) -> None:
        """Report a member that has committed entries which this leader lacks."""

    def on_stopped(self, failure: Exception | None) -> None:
        """End the writes in flight as unknown: the node has failed, or has left its cluster."""
