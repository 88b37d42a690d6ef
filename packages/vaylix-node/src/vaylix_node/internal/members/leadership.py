"""Elections without a timeout, and transfers: on request, to the first leader, and at shutdown."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.network.links import BACKOFF_SECONDS_MAX
from vaylix_node.internal.network.wire import TransferLeader
from vaylix_node.internal.raft.successors import Cause
from vaylix_node.internal.system.addresses import host_of, is_loopback
from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from vaylix_node.internal.events import Events
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.options import Options
    from vaylix_node.internal.raft.driver import Driver


# How often the preferred first leader asks for votes while the links of a new cluster come up.
FIRST_CAMPAIGN_SECONDS: Final = 0.05
# How long an only voter listens after a restart. Its disk may have been rolled back to before the
# cluster grew, and the later members dial it within this time. That holds on loopback only: on a
# network, a lost SYN alone adds a second.
_ONLY_VOTER_LISTEN_MS: Final = 1000 * BACKOFF_SECONDS_MAX + 100
_HANDOVER_CHECK_SECONDS: Final = 0.01


def transfer_to_best(
    driver: Driver,
    cause: Cause,
    accepts: Callable[[str], object] = bool,
    *,
    among: Container[str] | None = None,
) -> str | None:
    """Transfer leadership to the best successor that is accepted; return it if that has begun."""
    for peer in driver.rank_successors(cause, among):
        if accepts(peer.node_id):
            driver.transfer_to(peer.node_id, waits=cause is not Cause.LOST_ENTRIES)
            return peer.node_id
    return None


class Leadership:
    """Requests leadership for this node, and gives it up. Used on the loop's thread only."""

    def __init__(
        self, node_id: str, options: Options, *, driver: Driver, peers: Peers, events: Events
    ) -> None:
        self._node_id = node_id
        self._driver = driver
        self._peers = peers
        self._events = events
        self._election_seconds = options.election_max_ms / 1000
        self._is_configured_to_lead = options.leads_first
        self._is_on_loopback = is_loopback(host_of(options.addresses.get(node_id, "")))
        # From the bootstrap until it has led once, if it is configured to lead.
        self._wants_first_lead = False

    def handle_transfer(self, name: str) -> None:
        """Transfer leadership to a member that has requested it."""
        try:
            self._driver.transfer_to(name)
        except RefusedError as error:
            self._events.warn(f"cannot transfer leadership to {name}: {error}")
        else:
            self._events.inform(f"transferring leadership to {name} at its request")

    async def step_down(self, timeout_seconds: float = inf) -> None:
        """Hand leadership over, so that no client waits for an election.

        Returns when the next leader is known, or the transfer has failed. A call that follows a
        cancelled one waits for the same transfer.
        """
        self._wants_first_lead = False
        status, now = self._driver.status, asyncio.get_running_loop().time
        find_link, raft = self._peers.connected_address, status.raft
        if raft is None or not status.is_leader:
            return
        successor = raft.transferee or transfer_to_best(self._driver, Cause.LEAVING, find_link)
        deadline = now() + min(self._election_seconds, timeout_seconds)
        # When a whole cluster stops, the successor may end first.
        while successor and find_link(successor) and now() < deadline:
            if not self._is_handing_over():
                return
            await asyncio.sleep(_HANDOVER_CHECK_SECONDS)

    def _is_handing_over(self) -> bool:
        status = self._driver.status.raft
        assert status is not None
        # Until the successor leads, it may need this node's vote, and others still forward here.
        is_open = status.transferee is not None or status.leader_id is None
        return is_open and self._driver.status.is_running

    def tick(self) -> None:
        """Request the lead of a new cluster, if this node was too slow for the first election."""
        leader = self._driver.status.leader
        if self._wants_first_lead and leader is not None and leader[0] != self._node_id:
            self._peers.request(leader[0], TransferLeader())

    def lead_if_only_voter(self) -> None:
        """Skip the election timeout, unless another node may have a newer log or a notice."""
        peers, status = self._peers, self._driver.status
        is_listening = status.tick_count * status.tick_ms < _ONLY_VOTER_LISTEN_MS
        if (
            not self._is_on_loopback
            or is_listening
            or peers.is_closed
            or peers.unauthenticated_count
        ):
            return
        contacts = map(peers.contact, peers.addresses)
        if all(each and each.hello and each.hello.log_end <= status.log_end for each in contacts):
            self._driver.campaign_alone()

    def on_bootstrapped(self) -> None:
        """Apply `Options.leads_first`, which counts only for a new node."""
        self._wants_first_lead = self._is_configured_to_lead
        if self._wants_first_lead:
            asyncio.get_running_loop().call_soon(self._campaign_for_first_term)

    def _campaign_for_first_term(self) -> None:
        """Ask for votes until there is a term; the others wait for their election timeout."""
        status = self._driver.status.raft
        if self._wants_first_lead and status is not None and not status.term:
            with suppress(RefusedError):
                self._driver.campaign()
                asyncio.get_running_loop().call_later(
                    FIRST_CAMPAIGN_SECONDS, self._campaign_for_first_term
                )

    def on_elected(self) -> None:
        """Record the election."""
        status, node_id = self._driver.status.raft, self._node_id
        assert status is not None
        self._wants_first_lead = False
        self._events.inform(f"{node_id} leads in term {status.term}")
        # An election ends with the vote that makes a majority.
        votes = len(status.configuration.voters) // 2 + 1
        details = {"node_id": node_id, "term": str(status.term), "votes": str(votes)}
        self._events.audit("leader_elected", details)
