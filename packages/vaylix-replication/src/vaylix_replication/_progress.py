"""What the leader knows about one other member, and how much it may send there.

    PROBE -----an append is accepted---> REPLICATE
    REPLICATE -an append is rejected---> PROBE
    any -------needs what is compacted-> SNAPSHOT
    SNAPSHOT --it is installed---------> PROBE

PROBE sends one append and waits for the reply, because it is not known yet where the logs differ.
REPLICATE pipelines appends, and SNAPSHOT chunks; the window of `Inflight` is the backpressure.

Nothing is sent again because of a timeout, since a slow link may still hold it. The leader probes
with an empty message, which travels behind the data (duty 3), and repeats what the reply shows to
be missing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication._compiling import mypyc_attr
from vaylix_replication._inflight import Inflight
from vaylix_replication._status import PROBE, ProgressMode

if TYPE_CHECKING:
    from vaylix_replication.ports import SnapshotMeta


@mypyc_attr(serializable=True)
class Progress:
    """One member, as seen by the leader, within one term.

    Invariants: `match < next_index`. `match` grows only by the member's own replies in this term,
    and falls only when one proves that its disk has lost what it had acknowledged. While a snapshot
    is being sent, `next_index` is `match + 1` and has no meaning. `snapshot` is set exactly in
    SNAPSHOT, and `probe_sent` only in PROBE.
    """

    def __init__(self, next_index: int, tick: int) -> None:
        self.match = 0
        # The leader's round when `match` last grew; messages of later rounds were sent after that.
        self.match_round = 0
        # What `match` was when the member was last found to have lost entries.
        self.lost_index = 0
        # Index and checksum of the entry that the last empty append has named.
        self.probed: tuple[int, int | None] | None = None
        self.next_index = next_index
        self.mode: ProgressMode = PROBE
        self.probe_sent = False
        # In PROBE: what was sent earlier, and may still be on the link ahead of a probe.
        self.probe_queue_bytes = 0
        self.inflight = Inflight()
        # The newest round of this leader that the member has acknowledged.
        self.confirmed_round = 0
        self.contact_tick = tick
        self.semantics_version_max = 0
        # The snapshot that is being sent, how much of it has arrived and how much was sent, when a
        # chunk was last sent, and how often chunks were lost.
        self.snapshot: SnapshotMeta | None = None
        self.snapshot_offset_bytes = 0
        self.snapshot_sent_bytes = 0
        self.snapshot_tick = 0
        self.chunk_loss_count = 0
        # A joining member is caught up when it reaches the target within an election timeout.
        self.caught_up_target = next_index - 1
        self.caught_up_since_tick = tick

    def probe(self, next_index: int) -> None:
        """Search for the last matching entry, beginning with `next_index - 1`."""
        self.mode = PROBE
        self.next_index = max(next_index, self.match + 1)
        self.probe_sent = False
        self.snapshot = None
        self.probe_queue_bytes = self.inflight.size_bytes
        self.inflight = Inflight()

    def forget_match(self) -> None:
        """Count nothing that the member has acknowledged so far, and search from there."""
        self.lost_index, self.match = self.match, 0
        self.probe(self.lost_index + 1)

    def send_snapshot(self, meta: SnapshotMeta) -> None:
        """Switch to sending a snapshot; inflight appends no longer count."""
        self.probe(self.match + 1)
        self.mode = ProgressMode.SNAPSHOT
        self.snapshot = meta
        self.snapshot_offset_bytes = self.snapshot_sent_bytes = self.chunk_loss_count = 0

    def chunks_received(
        self, size_bytes: int, round_number: int, tick: int, queue_ticks: int
    ) -> None:
        """Record how much of the snapshot the member had when a message of this round arrived."""
        self.snapshot_offset_bytes = size_bytes
        self.inflight.acknowledge(size_bytes, tick, queue_ticks)
        if self.inflight.is_overtaken_by(round_number):
            self.inflight = Inflight()
            # A member that has nothing has restarted, which says nothing about the link.
            self.chunk_loss_count = self.chunk_loss_count + 1 if size_bytes else 0
        if not self.inflight:
            self.snapshot_sent_bytes = size_bytes

    def sent(self, last_index: int, cost_bytes: int, tick: int) -> None:
        """Record an append that was sent."""
        assert last_index >= self.next_index
        if self.mode is PROBE:
            self.probe_sent = True
            self.probe_queue_bytes += cost_bytes
            return
        self.next_index = last_index + 1
        self.inflight.add(last_index, cost_bytes, tick, 0)

    def accepted(self, index: int, tick: int, queue_ticks: int) -> bool:
        """Record that the member's log matches up to `index`; return whether `match` advanced."""
        advanced = index > self.match
        if advanced:
            self.match = index
        if self.snapshot is not None:
            if self.match >= self.snapshot.index:
                self.probe(self.match + 1)
            else:
                self.next_index = self.match + 1
                return advanced
        if self.mode is PROBE:
            self.mode = ProgressMode.REPLICATE
            self.probe_sent = False
            self.next_index = self.match + 1
            return advanced
        self.next_index = max(self.next_index, self.match + 1)
        self.inflight.acknowledge(self.match, tick, queue_ticks)
        return advanced
