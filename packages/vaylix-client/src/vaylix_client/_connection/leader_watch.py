"""When to give up a leader that does not answer. Pure.

A machine that loses power or is paused closes no connection, and from here it looks like a node
that works on a long BACKUP. So a missing answer only makes the client ask the other nodes, on
separate connections. The connection is given up if they have elected another leader, never before.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from vaylix_client._connection.route import NodeStatus, concerns_one_node
from vaylix_client._connection.session import Cause
from vaylix_client.errors import AuthenticationError, ClientError
from vaylix_protocol import Entries

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_client._base.settings import Settings
    from vaylix_client._call import Outcome
    from vaylix_client._connection.route import Route
    from vaylix_protocol import Reply


# How long requests may go without any answer before the other nodes are asked.
UNANSWERED_SECONDS = 2.0
# The same with one address. A node that runs answers within its ack timeout, by default 5 s.
SILENT_SECONDS = 6.0
# Between two rounds of asking. It doubles, since each round costs the other nodes a login.
PAUSE_SECONDS_MIN = 0.5
_PAUSE_SECONDS_MAX: Final = 4.0
_ASK_SECONDS: Final = 2.0

REPLACED: Final = Cause.io_error("its node does not answer, and another one leads the cluster")


class LeaderWatch:
    """Belongs to one connection to `node`, which had this `status` when it was made.

    Times are seconds of the driver's monotonic clock.
    """

    def __init__(
        self, route: Route, node: Settings, status: NodeStatus, login: tuple[str, str] | None
    ) -> None:
        # For the other nodes.
        self.login = login
        self._route = route
        self._status = status
        self._address = node.address
        self._replaced_count = route.replaced[0]
        # A standalone server has no successor.
        self._others = [each for each in route.nodes if each != node and status.role == "leader"]
        self._pause_seconds = PAUSE_SECONDS_MIN
        # When the other nodes are to be asked; None while no request waits.
        self.due_at: float | None = None

    @property
    def is_replaced(self) -> bool:
        """Whether this connection, or another one of its pool, has found another leader."""
        count, address = self._route.replaced
        return count > self._replaced_count and address == self._address

    def on_request(self, now: float) -> None:
        """Record that a request waits for its answer."""
        if self.due_at is None and self._others:
            self.due_at = now + self._unanswered_seconds()

    def on_input(self, now: float, *, is_waiting: bool) -> None:
        """Record that the node has sent something, and whether requests still wait."""
        self._pause_seconds = PAUSE_SECONDS_MIN
        self.due_at = None
        if is_waiting:
            self.on_request(now)

    def nodes_to_ask(self) -> Iterator[Settings]:
        """Yield the nodes of a round, while their answers can still decide something."""
        for node in self._others:
            if self._route.logins.is_refused(self.login):
                return
            if self._others and not self.is_replaced:
                seconds = min(_ASK_SECONDS, node.connect_timeout_seconds)
                yield replace(node, connect_timeout_seconds=seconds)

    def on_health(self, node: Settings, health: Outcome, now: float) -> None:
        """Handle what another node answers to HEALTH, or why it does not."""
        if isinstance(health, AuthenticationError):
            self._route.logins.on_refusal(self.login, health, now)
            return
        if isinstance(health, ClientError):
            if not concerns_one_node(health):
                self._others = []
            return
        self._judge(node, health)

    def _unanswered_seconds(self) -> float:
        return UNANSWERED_SECONDS

    def _judge(self, node: Settings, health: Reply) -> None:
        other = NodeStatus.of(health)
        if self._names_successor(other) and not self.is_replaced:
            self._route.note_leader(node.address if other.accepts_writes else other.leader_address)
            self._route.replaced = (self._route.replaced[0] + 1, self._address)

    def on_round_end(self, now: float) -> None:
        """Schedule the next round."""
        self.due_at = now + self._pause_seconds if self._others else None
        self._pause_seconds = min(2 * self._pause_seconds, _PAUSE_SECONDS_MAX)

    def _names_successor(self, other: NodeStatus) -> bool:
        own = self._status
        if own.term is None or other.term is None:
            return other.role == "leader"
        # The role is not enough: a URL may name our node twice, or a deposed leader.
        return other.term > own.term and other.leader_address not in {None, own.leader_address}


class BalancerWatch(LeaderWatch):
    """The watch for one address, which may lead to several nodes.

    Nothing shows which node a connection has reached. So it is given up when a new connection finds
    a node that is ready, but only while `is_overdue` says that this loses no outcome.
    """

    def __init__(
        self, route: Route, login: tuple[str, str] | None, is_overdue: Callable[[], bool]
    ) -> None:
        super().__init__(route, route.only, NodeStatus("", None, None), login)
        self._others = [route.only]
        self._is_overdue = is_overdue
        self._is_replaced = False

    @property
    def is_replaced(self) -> bool:
        """Whether a new connection has found a node that is ready."""
        return self._is_replaced

    def nodes_to_ask(self) -> Iterator[Settings]:
        """Yield the address, unless the reply may take long."""
        return super().nodes_to_ask() if self._is_overdue() else iter(())

    def _unanswered_seconds(self) -> float:
        return SILENT_SECONDS

    def _judge(self, node: Settings, health: Reply) -> None:
        del node
        is_ready = isinstance(health, Entries) and (b"ready", b"true") in health.pairs
        self._is_replaced = is_ready and self._is_overdue()
