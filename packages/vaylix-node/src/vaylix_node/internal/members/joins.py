"""The checks of a join, before `membership` logs anything.

A wrong address cuts a member off, and the cluster may then lack the majority to correct it. So the
member must answer at its new address, with its name and its data directory. A node that is no
member yet is dialed by `membership` itself.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_node._errors import NotAppliedError
from vaylix_node.internal.network.probe import ProbeError
from vaylix_node.internal.system.addresses import is_local, split_address
from vaylix_node.internal.system.background import start_task
from vaylix_node.internal.system.constants import NODE_ID_BYTES_MAX

if TYPE_CHECKING:
    from vaylix_node.internal.members.membership import Answer, Membership
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.options import Options
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_replication import Configuration, Member


# How long a member may take to begin to answer: it may be starting at its new address.
ANSWER_TIMEOUT_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.2


class Joins:
    """Checks one join at a time. Used on the loop's thread only."""

    def __init__(
        self,
        node_id: str,
        options: Options,
        *,
        membership: Membership,
        driver: DriverStatus,
        peers: Peers,
    ) -> None:
        self._node_id = node_id
        self._own_address = options.addresses.get(node_id)
        self._terms = options.terms
        self._membership = membership
        self._driver = driver
        self._peers = peers
        self._task: asyncio.Task[None] | None = None

    def join(self, name: str, address: str, answer: Answer) -> None:
        """Add a node, or change its address; answer once the log says so."""
        status = self._driver.raft
        member = None if status is None else status.configuration.find(name)
        if (problem := _find_malformed(name, address)) is not None:
            answer(NotAppliedError(problem))
        elif status is None or member is None or not self._driver.is_leader:
            self._membership.join(name, address, answer)
        elif name == self._node_id and _hides(address, member, status.configuration):
            answer(NotAppliedError(f"the other members would dial themselves at {address}"))
        elif name == self._node_id and address in (member.address, self._own_address):
            # Behind NAT a node may be unable to reach its own address.
            self._membership.join(name, address, answer)
        elif self._task is not None and not self._task.done():
            reason = f"the address of another {self._terms.join} is being checked; try again"
            answer(NotAppliedError(reason))
        else:
            self._task = start_task(self._join_if_there(member, address, answer))

    def stop(self) -> None:
        """End a check that is under way."""
        if self._task is not None:
            self._task.cancel()

    async def _join_if_there(self, member: Member, address: str, answer: Answer) -> None:
        name = member.node_id
        try:
            await self._wait_for(member, address)
        except ProbeError as error:
            # A repeated command is harmless while its member is down.
            if not error.is_silent or address != member.address:
                remedy = f"; start {name} there first" if error.is_silent else ""
                known = "" if address == member.address else f", a member at {member.address},"
                answer(
                    NotAppliedError(f"{name}{known} was not found at {address}: {error}{remedy}")
                )
                return
        self._membership.join(name, address, answer)

    async def _wait_for(self, member: Member, address: str) -> None:
        """Return once a member answers at an address; raises `ProbeError`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + ANSWER_TIMEOUT_SECONDS
        while True:
            try:
                return await self._peers.probe(member.node_id, member.identity, address)
            except ProbeError as error:
                if error.is_other_node or loop.time() >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)


def _find_malformed(name: str, address: str) -> str | None:
    if not 0 < len(name.encode()) <= NODE_ID_BYTES_MAX:
        return f"a node needs a name of 1 to {NODE_ID_BYTES_MAX} bytes"
    try:
        split_address(address)
    except ValueError as error:
        return f"a node needs an address of the form host:port: {error}"
    return None


def _hides(address: str, own: Member, configuration: Configuration) -> bool:
    """Return whether the leader would find itself at a new address, and other machines not."""
    others = [member for member in configuration.members if member is not own]
    is_spread = not all(is_local(member.address) for member in others)
    return is_spread and is_local(address) and address != own.address
