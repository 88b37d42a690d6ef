"""What keeps a member from catching up: a damaged snapshot or log here, or a refused snapshot."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.events import Events
    from vaylix_node.internal.options import Terms
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_replication import Status


_DAMAGED: Final = "snapshot_damaged"
_LOG_DAMAGED: Final = "log_damaged"
_REFUSED: Final = "snapshot_refused"
_RAISE_LIMIT: Final = "raise the limit on open files"
# Each attempt writes the whole state, to a disk that has just failed.
RETRY_SECONDS: Final = 10.0


class SnapshotWatch:
    """Reports these, and replaces what is damaged. `take_snapshot` begins one, and returns."""

    def __init__(
        self, driver: Driver, events: Events, terms: Terms, take_snapshot: Callable[[], None]
    ) -> None:
        self._driver = driver
        self._transfers = driver.transfers
        self._events = events
        self._terms = terms
        self._take_snapshot = take_snapshot
        self._retry_at_tick = 0

    def tick(self, status: Status) -> None:
        """Report what the transfers have met since the last call."""
        self._check_snapshot(status)
        self._check_log()
        self._check_refusal(status)

    def end(self) -> None:
        """Report no longer that this node waits for a snapshot."""
        self._events.resolve(_REFUSED)

    def _check_snapshot(self, status: Status) -> None:
        damage = self._transfers.damage
        if damage is None:
            self._events.resolve(_DAMAGED)
            return
        remedy = "do not restart this node before that, and check its disk"
        self._events.report(
            _DAMAGED,
            f"the snapshot for another node cannot be read, so a new one is taken; "
            f"{_RAISE_LIMIT if damage.is_shortage else remedy}: {damage.reason}",
        )
        if status.applied > damage.index:
            self._replace()
        elif status.last_index <= damage.index:
            # A snapshot is named by its last entry, so the new one needs a later entry.
            with suppress(RefusedError):
                self._driver.log_noop(b"")

    def _check_log(self) -> None:
        damage = self._driver.log_damage
        if damage is None:
            self._events.resolve(_LOG_DAMAGED)
            return
        remedy = f"check the disk, and {self._terms.repair_log}"
        self._events.report(
            _LOG_DAMAGED,
            f"old entries of the log cannot be read, so other nodes get a snapshot; "
            f"{_RAISE_LIMIT if damage.is_shortage else remedy}: {damage.reason}",
        )
        if self._transfers.current_index < damage.index:
            self._replace()

    def _check_refusal(self, status: Status) -> None:
        refusal = self._transfers.refusal
        if refusal is None or status.applied >= refusal.index:
            self._events.resolve(_REFUSED)
        else:
            self._events.report(
                _REFUSED,
                f"this node cannot take the leader's snapshot, and stays behind: {refusal.reason}",
                stops_service=True,
            )

    def _replace(self) -> None:
        driver = self._driver
        if driver.status.tick_count >= self._retry_at_tick:
            self._retry_at_tick = driver.status.tick_count + round(
                1000 * RETRY_SECONDS / driver.status.tick_ms
            )
            self._take_snapshot()
