"""What the other members have last said of themselves; `ViewExchange` sends and receives that."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_node.internal.options import Options
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_server.cluster.messages import MemberView


# Reports, and the clock readings by which followers hear each other, come only once a second.
_TIMEOUT_MS_MIN: Final = 3000


class MemberReports:
    """The last report of each member. Used on the loop's thread only."""

    def __init__(self, options: Options, driver: DriverStatus) -> None:
        # A report or a view that is older is outdated.
        self.timeout_ms = max(options.election_max_ms, _TIMEOUT_MS_MIN)
        self._driver = driver
        # By member: its report, and when that arrived.
        self._reports: dict[str, tuple[MemberView, float]] = {}

    def add(self, sender: str, report: MemberView) -> None:
        """Replace the report of a member."""
        self._reports[sender] = report, self._driver.now()

    def recent(self) -> dict[str, MemberView]:
        """Return the reports that are not outdated."""
        oldest = self._driver.now() - self.timeout_ms / 1000
        return {name: report for name, (report, at) in self._reports.items() if at >= oldest}

    def cut_links(self) -> set[frozenset[str]]:
        """Return the pairs of members of which one does not reach the other."""
        return {
            frozenset((name, other))
            for name, report in self.recent().items()
            for other in report.unreached
        }

    def cache_shares(self) -> list[float]:
        """Return how far caches must shrink for each voter.

        A read replica does not count: writes do not depend on it, and it may be much smaller.
        """
        shares = {name: each.cache_share for name, each in self.recent().items()}
        if min(shares.values(), default=1) == 1 or (status := self._driver.raft) is None:
            return []
        return [share for name, share in shares.items() if name in status.configuration.voters]
