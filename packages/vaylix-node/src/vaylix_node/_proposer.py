"""The proposals of this node, on their way to the leader and back through the log.

    waiting --> sent to the leader of one term --> applied here, which gives the result

* Sent commands are numbered. The leader logs each number at most once, in order, and only in that
  term; see `_sequencer`. So a retransmission is harmless, and this node probes for lost runs.
* Once an entry of a later term is applied, the commands that are still sent can never be. They
  wait again, ahead of the others. Until then nothing goes to the next leader: that keeps the order.
* A sent command that times out or is cancelled may still be applied. It goes to no later leader.
* An installed snapshot may contain sent commands, so their outcome is unknown.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict, deque
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Any, Final

from vaylix_node._errors import NodeError, NotAppliedError, OutcomeUnknownError
from vaylix_node._messages import BATCH_BYTES, OVERHEAD_BYTES, CommandSequence, Missing, Submit

if TYPE_CHECKING:
    from collections.abc import Callable

COMMAND_BYTES_MAX: Final = 4 * 1024 * 1024
# Proposals wait while so much is sent and not applied.
WINDOW_BYTES: Final = 4 * 1024 * 1024
# Proposals are refused while so much waits.
WAITING_BYTES_MAX: Final = 256 * 1024 * 1024


@dataclass(slots=True, eq=False)
class Proposal:
    """A command, and the future of its result."""

    command: bytes
    size_bytes: int
    deadline: float
    result: asyncio.Future[Any]

    def fail(self, error: NodeError) -> None:
        """Raise the error in the caller, if it still waits."""
        if not self.result.done():
            self.result.set_exception(error)


class Proposer:
    """Used on the loop's thread only. `find_leader` returns name and term of a reachable leader."""

    def __init__(
        self,
        find_leader: Callable[[], tuple[str, int] | None],
        send: Callable[[str, Submit], object],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._find_leader = find_leader
        self._send = send
        self._id = secrets.token_bytes(16)
        self._waiting: OrderedDict[Proposal, None] = OrderedDict()
        self._sent: deque[Proposal] = deque()
        self._waiting_bytes = self._sent_bytes = 0
        # Where `_sent` has gone, and the number of its first proposal.
        self._leader, self._term = "", 0
        self._floor = 0
        self._attempt = 0
        self._earliest_deadline = inf
        self._is_scheduled = False

    def add(self, command: bytes, timeout_seconds: float) -> Proposal:
        """Queue a command, which is sent with all others of this turn of the loop."""
        if len(command) > COMMAND_BYTES_MAX:
            raise ValueError(f"a command has at most {COMMAND_BYTES_MAX} bytes, not {len(command)}")
        size_bytes = len(command) + OVERHEAD_BYTES
        if self._waiting_bytes + size_bytes > WAITING_BYTES_MAX:
            raise NotAppliedError("too many proposals wait on this node; propose fewer at a time")
        deadline = self._loop.time() + timeout_seconds
        if deadline < self._earliest_deadline:  # noqa: PLR1730 - `min` is slower.
            self._earliest_deadline = deadline
        proposal = Proposal(command, size_bytes, deadline, self._loop.create_future())
        self._waiting[proposal] = None
        self._waiting_bytes += size_bytes
        if not self._is_scheduled:
            self.flush_soon()
        return proposal

    def withdraw(self, proposal: Proposal) -> None:
        """Drop a proposal that has not been sent."""
        if proposal in self._waiting:
            del self._waiting[proposal]
            self._waiting_bytes -= proposal.size_bytes

    def flush_soon(self) -> None:
        """Send what waits, if there is a leader and the window has room by then."""
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._flush)

    def tick(self, explain: Callable[[], str]) -> None:
        """End the proposals that have timed out, and probe for lost ones."""
        now = self._loop.time()
        if now >= self._earliest_deadline:
            reason = f"the proposal has timed out: {explain()}"
            self._earliest_deadline = inf
            for proposal in (*self._sent, *self._waiting):
                if proposal.deadline > now:
                    self._earliest_deadline = min(self._earliest_deadline, proposal.deadline)
                elif proposal in self._waiting:
                    self.withdraw(proposal)
                    proposal.fail(NotAppliedError(f"{reason}; it was not applied"))
                else:
                    proposal.fail(OutcomeUnknownError(f"{reason}; it may still be applied"))
        while self._sent and self._sent[0].result.done():
            self._pop_sent()
        if self._sent:
            self._submit(self._floor + len(self._sent), [])
        self.flush_soon()

    def on_missing(self, missing: Missing) -> None:
        """Send again what the leader lacks, once for all probes that were sent before."""
        if (missing.proposer, missing.attempt) == (self._id, self._attempt):
            self._attempt += 1
            self._transmit(max(0, missing.first - self._floor))

    def on_term(self, term: int) -> None:
        """Note the term of an entry that is about to be applied."""
        while self._sent and term > self._term:
            proposal = self._sent.pop()
            self._sent_bytes -= proposal.size_bytes
            self._floor += 1
            if not proposal.result.done():
                self._waiting[proposal] = None
                self._waiting.move_to_end(proposal, last=False)
                self._waiting_bytes += proposal.size_bytes

    def on_applied(self, run: CommandSequence, results: list[Any]) -> None:
        """Give the callers their results, if the run is of this node."""
        if run.proposer == self._id:
            assert run.first <= self._floor, "a leader skips only commands that were given up"
            results = results[self._floor - run.first :]
            self._floor += len(results)
            for result in results:
                proposal = self._sent.popleft()
                self._sent_bytes -= proposal.size_bytes
                if not proposal.result.done():
                    proposal.result.set_result(result)

    def on_restored(self, term: int) -> None:
        """Note an installed snapshot, which ends with an entry of this term."""
        while self._sent and term >= self._term:
            reason = "this node has caught up by a snapshot, which may contain the proposal"
            self._pop_sent().fail(OutcomeUnknownError(reason))

    def stop(self, make_error: Callable[[bool], NodeError]) -> None:
        """End all proposals. `make_error` is told whether one was sent."""
        while self._sent:
            self._pop_sent().fail(make_error(True))  # noqa: FBT003
        while self._waiting:
            self._waiting.popitem(last=False)[0].fail(make_error(False))  # noqa: FBT003

    def _pop_sent(self) -> Proposal:
        proposal = self._sent.popleft()
        self._sent_bytes -= proposal.size_bytes
        self._floor += 1
        return proposal

    def _flush(self) -> None:
        self._is_scheduled = False
        leader = self._find_leader()
        if leader is None or (self._sent and leader[1] != self._term):
            return
        if leader[1] != self._term:
            self._attempt += 1
        self._leader, self._term = leader
        start = len(self._sent)
        while self._waiting and self._sent_bytes < WINDOW_BYTES:
            proposal, _ = self._waiting.popitem(last=False)
            self._waiting_bytes -= proposal.size_bytes
            if not proposal.result.done():
                self._sent.append(proposal)
                self._sent_bytes += proposal.size_bytes
        self._transmit(start)

    def _transmit(self, start: int) -> None:
        """Send `_sent` from this position on."""
        # On a leader, earlier proposals may be applied while these are sent.
        first, size_bytes = self._floor + start, 0
        commands: list[bytes] = []
        for proposal in list(islice(self._sent, start, None)):
            commands.append(proposal.command)
            size_bytes += proposal.size_bytes
            if size_bytes >= BATCH_BYTES:
                self._submit(first, commands)
                first, commands, size_bytes = first + len(commands), [], 0
        if commands:
            self._submit(first, commands)

    def _submit(self, first: int, commands: list[bytes]) -> None:
        run = CommandSequence(self._id, first, commands)
        self._send(self._leader, Submit(self._term, self._floor, self._attempt, run))
