"""What the leader knows about one other member, and how much it may send there.

    PROBE -----an append is accepted---> REPLICATE
    REPLICATE -an append is rejected---> PROBE
    any -------needs what is compacted-> SNAPSHOT
    SNAPSHOT --it is installed---------> PROBE

PROBE sends one append and waits for the reply, because it is not known yet where the logs differ.
REPLICATE pipelines appends; the limit on inflight bytes is the backpressure. SNAPSHOT sends no
appends at all.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_replication.ports import SnapshotMeta

__all__ = ["Progress", "ProgressMode"]


class ProgressMode(IntEnum):
    """How the leader sends to a member."""

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    """One member, as seen by the leader, within one term.

    Invariants: `match < next_index`. `match` grows only by the member's own replies in this term,
    and falls only when one proves that its disk has lost what it had acknowledged. While a snapshot
    is being sent, `next_index` is `match + 1` and has no meaning.
    """

    __slots__ = (
        "_inflight",
        "caught_up_since_tick",
        "caught_up_target",
        "confirmed_round",
        "contact_tick",
        "inflight_bytes",
        "lost_index",
        "match",
        "match_round",
        "mode",
        "next_index",
        "probe_sent",
        "probed",
        "semantics_version_max",
        "snapshot",
        "snapshot_offset_bytes",
        "snapshot_tick",
    )

    def __init__(self, next_index: int, tick: int) -> None:
        self.match = 0
        # The leader's round when `match` last grew; messages of later rounds were sent after that.
        self.match_round = 0
        # What `match` was when the member was last found to have lost entries.
        self.lost_index = 0
        # Index and checksum of the entry that the last empty append has named.
        self.probed: tuple[int, int | None] | None = None
        self.next_index = next_index
        self.mode = ProgressMode.PROBE
        self.probe_sent = False
        # (last index, cost) of each inflight append, oldest first, and the sum of the costs.
        self._inflight: deque[tuple[int, int]] = deque()
        self.inflight_bytes = 0
        # The newest round of this leader that the member has acknowledged.
        self.confirmed_round = 0
        self.contact_tick = tick
        self.semantics_version_max = 0
        # The snapshot that is being sent, how much of it has arrived, when a chunk was last sent.
        self.snapshot: SnapshotMeta | None = None
        self.snapshot_offset_bytes = 0
        self.snapshot_tick = 0
        # A joining member is caught up when it reaches the target within an election timeout.
        self.caught_up_target = next_index - 1
        self.caught_up_since_tick = tick

    def probe(self, next_index: int) -> None:
        """Search for the last matching entry, beginning with `next_index - 1`."""
        self.mode = ProgressMode.PROBE
        self.next_index = max(next_index, self.match + 1)
        self.probe_sent = False
        self.snapshot = None
        self._inflight.clear()
        self.inflight_bytes = 0

    def forget_match(self) -> None:
        """Count nothing that the member has acknowledged so far, and search from there."""
        self.lost_index, self.match = self.match, 0
        self.probe(self.lost_index + 1)

    def send_snapshot(self, meta: SnapshotMeta) -> None:
        """Switch to sending a snapshot; inflight appends no longer count."""
        self.probe(self.match + 1)
        self.mode = ProgressMode.SNAPSHOT
        self.snapshot = meta
        self.snapshot_offset_bytes = 0

    def sent(self, last_index: int, cost_bytes: int) -> None:
        """Record an append that was sent."""
        assert last_index >= self.next_index
        if self.mode is ProgressMode.PROBE:
            self.probe_sent = True
            return
        self.next_index = last_index + 1
        self._inflight.append((last_index, cost_bytes))
        self.inflight_bytes += cost_bytes

    def accepted(self, index: int) -> bool:
        """Record that the member's log matches up to `index`; return whether `match` advanced."""
        advanced = index > self.match
        if advanced:
            self.match = index
        if self.mode is ProgressMode.SNAPSHOT:
            assert self.snapshot is not None
            if self.match >= self.snapshot.index:
                self.probe(self.match + 1)
            else:
                self.next_index = self.match + 1
                return advanced
        if self.mode is ProgressMode.PROBE:
            self.mode = ProgressMode.REPLICATE
            self.probe_sent = False
            self.next_index = self.match + 1
            return advanced
        self.next_index = max(self.next_index, self.match + 1)
        while self._inflight and self._inflight[0][0] <= self.match:
            self.inflight_bytes -= self._inflight.popleft()[1]
        return advanced
