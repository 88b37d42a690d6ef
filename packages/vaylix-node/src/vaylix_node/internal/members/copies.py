"""Recognises a copy of a member's data directory, which would vote and answer in its name.

A copy with the settings of the original hears from no leader, since the members dial the original.
So a node without a leader dials its own address: if another process answers there with the same
directory, and proves it, this is the copy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_node.internal.network.probe import ProbeError
from vaylix_node.internal.system.background import start_task

if TYPE_CHECKING:
    import asyncio

    from vaylix_node.internal.members.state import StoredMember
    from vaylix_node.internal.network.peers import Peers


class AddressCheck:
    """Dials the address of this node, until it is known who answers there.

    The original answers with a notice, which arrives at `IdentityGuard`. Used on the loop's thread.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._task: asyncio.Task[None] | None = None
        self.has_tried = False
        self._has_ended = False

    @property
    def is_pending(self) -> bool:
        """Whether the first attempt is under way."""
        return self._task is not None and not self.has_tried and not self._has_ended

    def attempt(self, own: StoredMember) -> None:
        """Dial once, unless that is under way or no longer needed."""
        if not self._has_ended and (self._task is None or self._task.done()):
            self._task = start_task(self._probe(own))

    def end(self) -> None:
        """Stop for good."""
        self._has_ended = True
        if self._task is not None:
            self._task.cancel()

    async def _probe(self, own: StoredMember) -> None:
        try:
            await self._peers.probe(own.node_id, own.directory_id, own.advertise_addr)
        except ProbeError as error:
            # A node need not be able to reach its own address.
            self._has_ended = error.is_other_node
        else:
            self._has_ended = True
        self.has_tried = True
