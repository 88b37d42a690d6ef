"""The leader's side of proposals: logs the commands of each proposer in their order, and once.

What a leader has accepted is known only in its memory. That is enough, since a run is for one term,
and a node that restarts never leads in the same term again.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node._messages import BATCH_BYTES, COMMANDS, CommandSequence, Committed, Missing
from vaylix_storage import Batch

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node._messages import Submit
    from vaylix_node.internal.raft.driver import Driver

# Runs are dropped while so much waits for the log; their senders find that out by a probe.
QUEUE_BYTES_MAX: Final = 64 * 1024 * 1024
# A message of a node does not outlast so many restarts of that node.
PROPOSERS_MAX: Final = 64


class Sequencer:
    """Used on the loop's thread only. `send` also takes the name of this node."""

    def __init__(self, driver: Driver, send: Callable[[str, Missing | Committed], object]) -> None:
        self._driver = driver
        self._send = send
        # The number of the next command, by member and proposer.
        self._expected: dict[str, dict[bytes, int]] = {}
        self._queue: deque[tuple[str, CommandSequence, int]] = deque()
        self._queue_bytes = 0
        # Last index and term of each uncommitted batch, and the members that wait for it.
        self._logged: deque[tuple[int, int, set[str]]] = deque()

    def receive(self, sender: str, submit: Submit) -> None:
        """Accept the commands of a run that are next."""
        if not self._driver.status.leads_in(submit.term):
            return
        run, proposers = submit.run, self._expected.setdefault(sender, {})
        expected = max(proposers.get(run.proposer, 0), submit.floor)
        if run.first > expected and not run.commands:
            self._send(sender, Missing(run.proposer, submit.attempt, expected))
        end = run.first + len(run.commands)
        if not run.first <= expected < end or self._queue_bytes >= QUEUE_BYTES_MAX:
            return
        proposers[run.proposer] = end
        if len(proposers) > PROPOSERS_MAX:
            del proposers[next(iter(proposers))]
        run = CommandSequence(run.proposer, expected, run.commands[expected - run.first :])
        size_bytes = run.size_bytes
        self._queue.append((sender, run, size_bytes))
        self._queue_bytes += size_bytes
        self.flush()

    def flush(self) -> None:
        """Log the runs that wait, unless the driver applies backpressure."""
        driver = self._driver
        while self._queue and not driver.is_busy:
            runs, senders, rest_bytes = [], set(), self._queue_bytes - BATCH_BYTES
            while self._queue and self._queue_bytes > rest_bytes:
                sender, run, size_bytes = self._queue.popleft()
                self._queue_bytes -= size_bytes
                runs.append(run)
                senders.add(sender)
            index, term, time_ms = driver.position()
            batch = Batch.create(
                first_index=index,
                count=sum(len(run.commands) for run in runs),
                term=term,
                kind=COMMANDS,
                timestamp_ms=time_ms,
                payload=msgspec.msgpack.encode(runs),
            )
            self._logged.append((batch.last_index, term, senders - {driver.status.node_id}))
            driver.propose(batch)

    def on_committed(self, index: int) -> None:
        """Notify the members that have commands in the batches up to this entry."""
        while self._logged and self._logged[0][0] <= index:
            last_index, term, senders = self._logged.popleft()
            for sender in senders:
                self._send(sender, Committed(last_index, term))

    def clear(self) -> None:
        """Forget the term: this node does not lead any more."""
        self._expected.clear()
        self._queue.clear()
        self._logged.clear()
        self._queue_bytes = 0
