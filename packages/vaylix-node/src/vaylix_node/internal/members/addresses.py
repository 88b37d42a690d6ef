"""Members that have moved: finds them by the settings, and brings the log up to date.

The log says where each member is, but only a leader can change it, and none is elected while all
its addresses are outdated. So a link whose logged address fails tries the configured one, too; the
handshake proves who answers. The settings may just as well be the outdated side, so the log changes
only if the member answers at the configured address and not at the logged one.

    who has moved   who notices                         how the log learns of it
    a follower      the leader, by its link             the leader logs it
    the leader      a follower, by its link             `Moved`, if the leader's settings agree
    a lone member   itself                              it logs it
    a read replica  itself: no leader reaches it        `AddLearner`, with its new address

A voter is never followed to an address that only itself names: it could be a copy of the directory.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from vaylix_node.internal.network.probe import ProbeError
from vaylix_node.internal.network.wire import AddLearner, Moved
from vaylix_node.internal.system.addresses import is_local
from vaylix_node.internal.system.background import start_task
from vaylix_replication import Join, JoinAsLearner, MemberKind
from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    import asyncio

    from vaylix_node.internal.events import Events
    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.options import Options
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_replication import Member, Status


class Addresses:
    """Compares the configured addresses with those of the log. Used on the loop's thread only."""

    def __init__(
        self, options: Options, *, store: StateStore, driver: Driver, peers: Peers, events: Events
    ) -> None:
        self._store = store
        self._driver = driver
        self._peers = peers
        self._events = events
        self._configured = options.addresses
        self._terms = options.terms
        self._upstream = options.upstream
        # Whether a leader has reached this node since its start.
        self._was_reached = False
        # Whether this node, as the only member, has compared its own two addresses.
        self._has_checked_self = False
        self._task: asyncio.Task[None] | None = None
        # The address that the hellos of the open links state.
        self._stated_address = self._logged_address()

    def start(self) -> None:
        """Log where the settings and the stored members differ."""
        state = self._store.state
        for member in () if state is None else state.members:
            configured = self._configured.get(member.node_id, member.advertise_addr)
            if configured != member.advertise_addr:
                self._events.inform(
                    f"{self._terms.settings} have {member.node_id} at {configured}, the log at "
                    f"{member.advertise_addr}; the log counts as long as the node answers there"
                )

    def stop(self) -> None:
        """End a check that is under way."""
        if self._task is not None:
            self._task.cancel()

    def fallbacks(self, name: str) -> tuple[str, ...]:
        """Return where else a member may be; a node that is being added has no other address."""
        state = self._store.state
        if state is None or state.find(name) is None:
            return ()
        if name in self._configured:
            return (self._configured[name],)
        # A read replica does not know whose address its upstream is.
        leader, upstream = self._driver.status.leader, self._upstream
        is_wanted = not self._was_reached or (leader is not None and leader[0] == name)
        if upstream is None or any(member.advertise_addr == upstream for member in state.members):
            return ()
        return (upstream,) if is_wanted else ()

    def tick(self) -> None:
        """Begin to correct one address, if any is outdated."""
        self._restate_address()
        status = self._driver.status.raft
        if status is None or (self._task is not None and not self._task.done()):
            return
        self._was_reached |= status.leader_id is not None
        if not self._was_reached:
            self._announce_replica(status)
        elif self._driver.status.is_active_leader and len(status.configuration.members) == 1:
            self._check_self(status.configuration.members[0])
        else:
            self._check_links(status)

    def handle_moved(self, address: str) -> None:
        """Log the new address of this leader, at which a follower has found it."""
        status, name = self._driver.status.raft, self._store.node_id
        own = None if status is None else status.configuration.find(name)
        if own is not None and address == self._configured.get(name):
            self._record(own, address)

    def _logged_address(self) -> str | None:
        state = self._store.state
        own = None if state is None else state.find(state.node_id)
        return None if own is None else own.advertise_addr

    def _restate_address(self) -> None:
        """Send a new hello after a move: a member that lags learns the address only from that."""
        earlier, self._stated_address = self._stated_address, self._logged_address()
        if earlier is not None and earlier != self._stated_address:
            for name in self._peers.addresses:
                if not self._peers.has_stream_from(name):
                    self._peers.restart(name)

    def _announce_replica(self, status: Status) -> None:
        name = self._store.node_id
        own, address = status.configuration.find(name), self._configured.get(name)
        if own is None or address is None or own.kind is not MemberKind.LEARNER:
            return
        if _may_replace(own.address, address):
            for member in status.configuration.voters:
                self._peers.request(member, AddLearner(name, address, own.identity))

    def _check_links(self, status: Status) -> None:
        for member in status.configuration.members:
            address = self._peers.connected_address(member.node_id)
            is_leader = self._driver.status.is_active_leader
            is_concerned = is_leader or member.node_id == status.leader_id
            is_fallback = address in self.fallbacks(member.node_id)
            if address and is_concerned and is_fallback and _may_replace(member.address, address):
                self._task = start_task(self._follow(member, address))
                return

    async def _follow(self, member: Member, address: str) -> None:
        """Have the log changed, unless the member was just down when its link tried it."""
        name = member.node_id
        if await self._answers(member, member.address):
            self._peers.restart(name)
        elif self._peers.connected_address(name) != address:
            return
        elif self._driver.status.is_active_leader:
            self._record(member, address)
        else:
            self._peers.request(name, Moved(address))

    def _check_self(self, own: Member) -> None:
        address = self._configured.get(own.node_id, own.address)
        if not self._has_checked_self and _may_replace(own.address, address):
            self._task = start_task(self._follow_self(own, address))
        else:
            self._has_checked_self = True

    async def _follow_self(self, own: Member, address: str) -> None:
        """Log the address that nodes will be told when they join."""
        # A loopback address still answers, and is of no use to nodes on other machines.
        is_public_now = is_local(own.address) and not is_local(address)
        # After a recovery the logged address may be that of the old cluster, which is never dialed.
        state = self._store.state
        is_recovered = state is not None and any(
            not old.directory_id for old in state.former_members
        )
        if is_public_now or is_recovered or not await self._answers(own, own.address):
            self._record(own, address)
        else:
            self._has_checked_self = True

    async def _answers(self, member: Member, address: str) -> bool:
        try:
            await self._peers.probe(member.node_id, member.identity, address)
        except ProbeError:
            return False
        return True

    def _record(self, member: Member, address: str) -> None:
        """Log an address, unless the member has changed meanwhile. The next tick tries again."""
        status, name = self._driver.status.raft, member.node_id
        if status is None or status.configuration.find(name) != member or address == member.address:
            return
        change = JoinAsLearner if member.kind is MemberKind.LEARNER else Join
        with suppress(RefusedError):
            self._driver.change_members(change(name, address, member.identity))
            self._events.warn(f"{name} has moved from {member.address} to {address}")
            self._events.audit("member_moved", {"node_id": name, "address": address})


def _may_replace(logged: str, found: str) -> bool:
    """Return whether an address is another one, and as useful to other machines as the logged."""
    return found != logged and (is_local(logged) or not is_local(found))
