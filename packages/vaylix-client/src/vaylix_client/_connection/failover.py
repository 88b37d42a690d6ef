"""Completes a call, a pipeline or a transaction whose node is lost or does not lead. Pure.

A driver connects anew, asks about the `LostRequests`, and sends the calls of `Failover.tail` again:

* Only a call that certainly had no effect is sent again, and never one that has timed out.
* Nothing is sent again ahead of an applied write, or beside one whose outcome is unknown. So the
  calls of a pipeline keep their order.
* A write or a refused call goes only to a node that knows a leader. At any other it could time out,
  which would turn "not executed" into "outcome unknown".
"""

from __future__ import annotations

from dataclasses import replace
from itertools import repeat
from typing import TYPE_CHECKING, Final

from vaylix_client._connection.lost_requests import is_recoverable
from vaylix_client._connection.retry import election_pause_seconds
from vaylix_client._connection.search import Attempt
from vaylix_client._connection.session import Cause
from vaylix_client.errors import (
    CallTimeoutError,
    ClientError,
    ConnectError,
    NotLeaderError,
    NotSentError,
    NotSentTimeoutError,
    OutcomeUnknownError,
    server_error,
)
from vaylix_protocol import ErrorCode, ErrorReply, Ping

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from vaylix_client._call import Outcome
    from vaylix_client._connection.lost_requests import LostRequests
    from vaylix_client._connection.origin import Origin
    from vaylix_client._connection.route import Route
    from vaylix_protocol import Command


# A request may itself be the reason why its connections end, as by its size. The only address may
# lead to one node, which goes on refusing.
LOSSES_MAX: Final = 4
# A node without a leader is asked for so long, before a load balancer may choose another.
_NODE_SECONDS: Final = 0.5
FAILURES: Final = (ClientError, ErrorReply)
LEFT: Final = Cause.io_error("its node does not lead the cluster any more")


def has_failure(outcomes: Sequence[Outcome]) -> bool:
    """Whether a failover could have anything to do."""
    return any(map(isinstance, outcomes, repeat(FAILURES)))


def is_redirected(outcome: Outcome, route: Route) -> bool:
    """Whether a single call needs no failover: `Route.redirects` handles the errors of servers."""
    return isinstance(outcome, ErrorReply) and not route.is_single


class Failover:
    """The `outcomes` of `commands`, which it improves. A transaction is an EXEC of `queued`.

    Times are monotonic. It ends at `deadline`, or after the connect timeout.
    """

    def __init__(
        self,
        commands: Sequence[Command],
        outcomes: Sequence[Outcome],
        route: Route,
        *,
        now: float,
        deadline: float,
        queued: Sequence[Command] = (),
    ) -> None:
        self.outcomes = list(outcomes)
        self.deadline = min(deadline, now + route.connect_seconds)
        self._commands = commands
        self._queued = queued
        self._route = route
        self._began = self._connected_at = now
        self._attempts = self._losses = 0

    def is_due(self, lost: LostRequests | None) -> bool:
        """Whether a new connection would help; `lost` is of the one that gave the outcomes."""
        if lost is not None and any(map(lost.has, self.outcomes)):
            return True
        first = self.tail()
        if first is not None and (error := _error_of(self.outcomes[first])) is not None:
            self._route.note_refusal(error)
        return first is not None

    def pause(self, now: float, jitter: float) -> float | None:
        """Return the seconds before the next attempt to connect; None if no time is left."""
        seconds = election_pause_seconds(now - self._began, jitter) if self._attempts else 0.0
        self._attempts += 1
        return seconds if now + seconds < self.deadline else None

    def on_connected(self, now: float) -> None:
        """Record that an attempt has given a connection."""
        self._connected_at = now

    def awaits_leader(self, origin: Origin | None) -> bool:
        """Whether the node of a new connection with that origin has to name a leader first."""
        if origin is None or origin.knows_leader:
            return False
        is_refused = any(isinstance(outcome, ErrorReply) for outcome in self.outcomes)
        # A read may try a node without a leader once; a balancer can lead there again and again.
        has_tried = is_refused or self._losses > 0
        return has_tried or not all(command.reads_only for command in self._commands)

    def keeps_connection(self, origin: Origin | None, now: float) -> bool:
        """Whether the next attempt asks the same node: logins would slow its election down."""
        return self.awaits_leader(origin) and now < self._connected_at + _NODE_SECONDS

    def other_nodes(
        self, lost: LostRequests, asked_address: str, now: Callable[[], float]
    ) -> Iterator[Attempt]:
        """Yield the other nodes of the URL, as long as none can tell the outcomes.

        A search finds only the leader, but its followers have applied the same requests.
        """
        nodes = self._route.nodes
        for node in nodes:
            seconds = min(self._route.connect_seconds / len(nodes), self.deadline - now())
            is_asked = node.address == asked_address or node.address in lost.asked_in_vain
            if lost.needs_other_node and not is_asked and seconds > 0:
                # The application has not asked for this login, so it must not lock the user out.
                limited = replace(node, connect_timeout_seconds=seconds, repeats_login=True)
                yield Attempt(node, limited, self._route.findings.hello_seconds(0), 0)

    def on_dial_error(self, error: ClientError, lost: LostRequests | None) -> None:
        """End the attempts, unless a load balancer or an election can lead to another node."""
        is_passing = isinstance(error, ConnectError | NotLeaderError) and error.retryable
        if not is_passing and error.code != ErrorCode.CONNECTION_SLOTS_CLOSED.code:
            self.deadline = self._began
        if lost is not None:
            lost.explain(error)

    def resolve(self, lost: LostRequests | None) -> None:
        """Replace the errors of lost requests by what is known of them."""
        self._losses += lost is not None or self._route.is_single
        if lost is not None:
            self.outcomes = [lost.resolve(outcome, self._queued) for outcome in self.outcomes]

    def tail(self) -> int | None:
        """Return the position from which on the commands are sent again, None if none is."""
        first: int | None = None
        for position, outcome in enumerate(self.outcomes):
            error, is_write = _error_of(outcome), not self._commands[position].reads_only
            if is_write and isinstance(error, OutcomeUnknownError):
                return None
            if isinstance(error, CallTimeoutError | NotSentTimeoutError):
                return None
            if is_write and error is None:
                first = None
            elif first is None and error is not None and self._is_repeated(error):
                first = position
        if first is None or self._losses >= LOSSES_MAX:
            return None
        # Any other command that has left may be meant for its node, or may have been executed.
        is_safe = [
            is_recoverable(command) or isinstance(outcome, NotSentError)
            for command, outcome in zip(self._commands[first:], self.outcomes[first:], strict=True)
            if type(command) is not Ping or isinstance(outcome, NotSentError)
        ]
        return first if is_safe and all(is_safe) else None

    def _is_repeated(self, error: ClientError) -> bool:
        if isinstance(error, NotLeaderError):
            return self._route.may_succeed_later(error)
        return isinstance(error, NotSentError | OutcomeUnknownError)


def _error_of(outcome: Outcome) -> ClientError | None:
    if isinstance(outcome, ErrorReply):
        return server_error(outcome)
    return outcome if isinstance(outcome, ClientError) else None
