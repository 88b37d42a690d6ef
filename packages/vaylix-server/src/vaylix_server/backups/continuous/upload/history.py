"""What a node knows of the history in its store: how far back it reaches, and whether it was lost.

A node that misses a file of its chain begins a new one, and its backup is current again at once.
Earlier times may be gone, though, and a bucket keeps deleted versions only for a while. So the loss
is reported until a chain reaches those times again, or they have left the window.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import reasons
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.catalog import Span
from vaylix_server.backups.continuous.upload.retention import Survey

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.upload.source import LogPoint
    from vaylix_server.telemetry.problems import Problems


_PROBLEM: Final = reasons.BACKUP_HISTORY_LOST


class StoredHistory:
    """Follows the surveys of a writer. Used on the loop's thread only."""

    def __init__(self, problems: Problems, window_ms: int) -> None:
        self._problems = problems
        self._window_ms = window_ms
        self.last_survey = Survey()
        # By chain: when a survey last showed a new file, by the loop's clock.
        self._grown_at: dict[str, float] = {}
        self.oldest_ms: int | None = None
        self._broken: Span | None = None

    def note_broken_chain(self, base: FileName, last_piece: FileName) -> None:
        """Have the next surveys look for the times of these files."""
        self._broken = self._broken or Span(base.time_ms, last_piece.time_ms)

    def stalled_ms(self, now: float, chain: str | None = None) -> int:
        """Return for how long the surveys have shown no new file in a chain, or in any."""
        grown_at = self._grown_at[chain] if chain else max(self._grown_at.values(), default=now)
        return max(0, round(1000 * (now - grown_at)))

    def note_survey(self, found: Survey, now: float, position: LogPoint) -> None:
        """Take a survey that has just ended, and report or resolve a loss."""
        ends = {(chain.last, chain.modified_ms) for chain in self.last_survey.chains.values()}
        self._grown_at = {
            name: self._grown_at[name] if (chain.last, chain.modified_ms) in ends else now
            for name, chain in found.chains.items()
        }
        self.last_survey, self.oldest_ms = found, found.oldest_ms()
        # A member that is cut off does not know where the window begins.
        if self._broken is None or not position.is_current:
            return
        first_ms, last_ms = self._broken
        first_ms = max(first_ms, position.time_ms - self._window_ms)
        if first_ms > last_ms or found.reaches(first_ms):
            self._broken = None
            self._problems.resolve(_PROBLEM)
        else:
            self._problems.report(
                _PROBLEM,
                f"files have disappeared from the backup store, so times up to {time_text(last_ms)}"
                " cannot be restored; put them back from the bucket's versions or a copy, or "
                "restart the node to accept the loss",
            )
