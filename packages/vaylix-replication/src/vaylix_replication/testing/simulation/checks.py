"""The invariants that are checked while the simulation runs, over the history of all nodes.

The five of Raft (dissertation figure 3.2), and those of a driver:

- election safety: a term has one leader
- log matching: an index and a term name one batch, with one predecessor
- leader completeness: a new leader has what was committed before
- state machine safety: an index is applied with one batch, and leads to one state
- no node applies entries after a state machine version that it does not support
- the commit index of a process never decreases
- the time of a response is not before that of any response sent before the request
- no message confirms something that is not durable, or that an outstanding write will truncate
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from vaylix_replication.messages import AppendReply, PreVote, PreVoteReply, Vote, VoteReply
from vaylix_replication.testing.simulation.schedule import MILLISECOND

if TYPE_CHECKING:
    from vaylix_replication import Batch, Message, RaftNode
    from vaylix_replication.testing.simulation.disk import Disk, Entry


# A lease lasts 0.8 of ten ticks of ten milliseconds, by a clock that may be slow.
_CONFIRMED_US_MAX = 100 * MILLISECOND


class ViolationError(AssertionError):
    """An invariant was broken. `rule` names it."""

    def __init__(self, rule: str, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


class Driver(Protocol):
    """A node as the checks see it: the core, and the disk on which it is driven."""

    node_id: str
    raft: RaftNode
    disk: Disk


class TimeFloor(NamedTuple):
    """Two times: one that voters know from messages, and a timestamp in the log."""

    heard_ms: int = 0
    stamped_ms: int = 0


class TimeCheck:
    """The time that clients have observed, which must not decrease.

    A timestamp is on the disk of a majority. A time that came with messages only is lost by a
    restart, which replication.md ("Time") allows. So after a crash only timestamps count, and
    times that were confirmed after it. The time of a read under the lease was confirmed up to one
    minimum election timeout before the request.
    """

    def __init__(self) -> None:
        self.floor = TimeFloor()
        self._crashed_at = -_CONFIRMED_US_MAX

    def crashed(self, now: int) -> None:
        """Note that a process has lost the time that it knew from messages only."""
        self._crashed_at = now
        self.floor = TimeFloor(0, self.floor.stamped_ms)

    def observed(self, begin: int, before: TimeFloor, answer: TimeFloor) -> None:
        """Check the answer to a request at `begin`, when `before` had been observed."""
        heard_ms = before.heard_ms if begin > self._crashed_at else 0
        if max(answer) < max(heard_ms, before.stamped_ms):
            raise ViolationError("time never falls", f"{before} was observed before {answer}")
        floor = self.floor
        if begin > self._crashed_at + _CONFIRMED_US_MAX:
            floor = floor._replace(heard_ms=max(floor.heard_ms, answer.heard_ms))
        self.floor = floor._replace(stamped_ms=max(floor.stamped_ms, answer.stamped_ms))


class Checks:
    """The history of all nodes."""

    def __init__(self) -> None:
        self.time = TimeCheck()
        self._leaders: dict[int, str] = {}
        # (last index, term) -> (first index, checksum, term of the predecessor)
        self._batches: dict[tuple[int, int], tuple[int, int, int]] = {}
        # last index -> (term, checksum, digest of the state after it)
        self._applied: dict[int, tuple[int, int, int]] = {}
        # term of a node -> last index that any node has applied while in that term
        self._applied_in: dict[int, int] = {}

    def appended(self, batches: tuple[Batch, ...], prev_term: int) -> None:
        """Check log matching for what a node is about to write."""
        for batch in batches:
            position = (batch.last_index, batch.term)
            identity = (batch.first_index, batch.checksum, prev_term)
            known = self._batches.setdefault(position, identity)
            if known != identity:
                raise ViolationError("log matching", f"{position} is {known} and {identity}")
            prev_term = batch.term

    def applied(self, node_id: str, term: int, batch: Batch, digest: int) -> None:
        """Check state machine safety for one applied batch and the state after it."""
        entry = (batch.term, batch.checksum, digest)
        known = self._applied.setdefault(batch.last_index, entry)
        if known != entry:
            detail = f"{node_id} applies {entry} at {batch.last_index}, another has {known}"
            raise ViolationError("state machine safety", detail)
        self._applied_in[term] = max(self._applied_in.get(term, 0), batch.last_index)

    def restored(self, node_id: str, index: int, digest: int) -> None:
        """Check that a snapshot holds the state of its index."""
        known = self._applied.get(index)
        if known is not None and known[2] != digest:
            raise ViolationError("state machine safety", f"snapshot at {index} on {node_id}")

    def semantics(self, node_id: str, version: int, spoken: int) -> None:
        """Check that a node supports the state machine version that it applies."""
        if version > spoken:
            detail = f"{node_id} supports version {spoken} but applies {version}"
            raise ViolationError("unspoken semantics", detail)

    def leads(self, driver: Driver) -> None:
        """Check election safety and leader completeness for a node that has just won."""
        raft = driver.raft
        first = self._leaders.setdefault(raft.term, driver.node_id)
        if first != driver.node_id:
            detail = f"{first} and {driver.node_id} lead term {raft.term}"
            raise ViolationError("election safety", detail)
        # Entries applied in an older term were committed in one. A leader that wins late may lack
        # what newer leaders have committed meanwhile.
        index = max((i for term, i in self._applied_in.items() if term < raft.term), default=0)
        if index and index >= raft.status().first_index:
            term = raft.term_at(index)
            if term != self._applied[index][0]:
                detail = f"{driver.node_id} leads term {raft.term} without entry {index}"
                raise ViolationError("leader completeness", detail)

    def commit_moved(self, node_id: str, before: int, after: int) -> None:
        """Check that the commit index has not decreased."""
        if after < before:
            raise ViolationError("commit never falls", f"{node_id}: {before} to {after}")

    def leaves(self, driver: Driver, recipient: str, message: Message, entry: Entry | None) -> None:
        """Check that everything that a message confirms is on the disk of its sender.

        `entry` is the `vouched_entry` from when the core handed the message out.
        """
        kind = type(message)
        disk, sender = driver.disk, driver.node_id
        durable = disk.log.hard_state
        if entry is not None and not disk.holds(*entry):
            raise ViolationError("fsync before message", f"{sender}: {entry} of {message}")
        if message.term > durable.term:
            granted = isinstance(message, PreVoteReply) and message.granted
            if kind is not PreVote and not granted:
                raise ViolationError("fsync before message", f"{sender}: term of {message}")
        if isinstance(message, AppendReply):
            # Only the leader of the current term matters, and it never truncates acknowledged
            # entries.
            if entry is not None and message.term == driver.raft.term and disk.will_cut(entry[0]):
                raise ViolationError("fsync before message", f"{sender}: {entry} is truncated")
        elif isinstance(message, VoteReply):
            promised = (durable.term, durable.vote)
            if message.granted and promised != (message.term, recipient):
                raise ViolationError("fsync before message", f"{sender}: {message}")
        elif kind is Vote and durable.vote != sender:
            raise ViolationError("fsync before message", f"{sender}: {message}")


def vouched_entry(raft: RaftNode, message: Message) -> Entry | None:
    """Return the last entry that a message confirms as durable, None if it confirms none."""
    if isinstance(message, Vote):
        return message.last_index, message.last_term
    if isinstance(message, AppendReply) and message.accepted:
        term = raft.term_at(message.index)
        assert term is not None
        return message.index, term
    return None
