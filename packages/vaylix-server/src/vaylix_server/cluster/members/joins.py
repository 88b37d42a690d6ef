"""The checks of CLUSTER JOIN, before `membership` logs anything.

A wrong address cuts a member off, and the cluster may then lack the majority to correct it. So the
member must answer at its new address, with its name and its data directory. A node that is no
member yet is dialed by `membership` itself.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_server.cluster.network.probe import ProbeError
from vaylix_server.settings.addresses import is_local, split_address
from vaylix_server.settings.replication import NODE_ID_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import Reply
    from vaylix_replication import Configuration, Member
    from vaylix_server.cluster.members.membership import Membership
    from vaylix_server.cluster.network.peers import Peers
    from vaylix_server.cluster.raft.driver import Driver

__all__ = ["Joins"]

# How long a member may take to begin to answer: it may be starting at its new address.
ANSWER_TIMEOUT_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.2


class Joins:
    """Checks one CLUSTER JOIN at a time. Used on the loop's thread only.

    `own_address` is where the flags of this node say that it is, if they do.
    """

    def __init__(
        self,
        node_id: str,
        own_address: str | None,
        *,
        membership: Membership,
        driver: Driver,
        peers: Peers,
    ) -> None:
        self._node_id = node_id
        self._own_address = own_address
        self._membership = membership
        self._driver = driver
        self._peers = peers
        self._task: asyncio.Task[None] | None = None

    def join(self, name: str, address: str, answer: Callable[[Reply], None]) -> None:
        """Add a node, or change its address; answer once the log says so."""
        status = self._driver.status
        member = None if status is None else status.configuration.find(name)
        if (problem := _find_malformed(name, address)) is not None:
            answer(_refuse(problem))
        elif status is None or member is None or self._driver.refusal() is not None:
            self._membership.join(name, address, answer)
        elif name == self._node_id and _hides(address, member, status.configuration):
            answer(_refuse(f"the other members would dial themselves at {address}"))
        elif name == self._node_id and address in (member.address, self._own_address):
            # Behind NAT a node may be unable to reach its own address.
            self._membership.join(name, address, answer)
        elif self._task is not None and not self._task.done():
            answer(_refuse("the address of another CLUSTER JOIN is being checked; try again"))
        else:
            self._task = asyncio.create_task(self._join_if_there(member, address, answer))

    def stop(self) -> None:
        """End a check that is under way."""
        if self._task is not None:
            self._task.cancel()

    async def _join_if_there(
        self, member: Member, address: str, answer: Callable[[Reply], None]
    ) -> None:
        name = member.node_id
        try:
            await self._wait_for(member, address)
        except ProbeError as error:
            # A repeated command is harmless while its member is down.
            if not error.is_silent or address != member.address:
                remedy = f"; start {name} there first" if error.is_silent else ""
                known = "" if address == member.address else f", a member at {member.address},"
                answer(_refuse(f"{name}{known} was not found at {address}: {error}{remedy}"))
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


def _refuse(reason: str) -> ErrorReply:
    code = ErrorCode.INVALID_ARGUMENTS
    return ErrorReply(code.code, code.title, f"the members are not changed: {reason}")
