"""Outstanding writes, and what the report of a durable write proves.

Several writes may be outstanding. The driver makes them durable in order and reports each of them
once. A report proves less than it seems to if the log has been truncated meanwhile:

 1. A follower appends entry 5 of term 1 and asks for write A.
 2. The leader of term 2 replaces it: write B truncates after 4 and appends entry 5 of term 2.
 3. The leader of term 3 has the original entry of term 1 and replaces it again: write C.
 4. The report of A arrives. Index and term match what is in memory, and A did make them durable.
 5. If the node counted that, it would acknowledge entry 5 of term 1 to the leader of term 3.
 6. B reaches the disk, C does not, the power fails: the acknowledged entry is gone.

So a report counts only up to the first truncation in a write that is still outstanding.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from vaylix_replication._compiling import mypyc_attr

if TYPE_CHECKING:
    from vaylix_replication._log import RaftLog
    from vaylix_replication._ready import Write


@mypyc_attr(serializable=True)
class Writes:
    """The outstanding writes, oldest first, and the term and vote known to be durable."""

    def __init__(self, term: int, vote: str | None) -> None:
        self.durable_term = self.handed_term = term
        self.durable_vote = self.handed_vote = vote
        self._outstanding: deque[Write] = deque()
        # Whether the driver has asked for a write, to store the commit index.
        self.is_requested = False

    def add(self, write: Write) -> None:
        """Remember a write that was handed to the driver."""
        self._outstanding.append(write)
        self.handed_term = write.hard_state.term
        self.handed_vote = write.hard_state.vote

    def persisted(self, index: int, term: int, log: RaftLog) -> Write:
        """Handle the report of the oldest write and return the write.

        Moves `log.durable_index` as far as the report proves.
        """
        write = self._outstanding.popleft()
        assert (write.index, write.term) == (index, term), "writes are reported once, in order"
        self.durable_term = write.hard_state.term
        self.durable_vote = write.hard_state.vote
        if log.term_at(index) != term:
            return write
        proven = index if log.pending_truncation is None else min(index, log.pending_truncation)
        for later in self._outstanding:
            if later.install is not None:
                return write
            if later.truncate_after is not None:
                proven = min(proven, later.truncate_after)
        log.durable_index = max(log.durable_index, proven)
        return write
