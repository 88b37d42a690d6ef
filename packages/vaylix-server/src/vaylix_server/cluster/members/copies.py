"""Recognises a copy of a member's data directory, which would vote and answer in its name.

At a start, its flags give it away: they name another node. A copy with the flags of the original
hears from no leader, since the members dial the original. So a node without a leader dials its own
address: if another process answers there with the same directory, and proves it, this is the copy.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_server.cluster.members.state import startup_error
from vaylix_server.cluster.network.probe import ProbeError

if TYPE_CHECKING:
    from vaylix_server.cluster.members.state import ClusterState, StoredMember
    from vaylix_server.cluster.network.peers import Peers
    from vaylix_server.errors import StartupError
    from vaylix_server.settings import Settings
    from vaylix_storage.backend import Storage

__all__ = ["AddressCheck", "check_name", "refuse_data"]

_ADD_EMPTY: Final = (
    "to add a node to a cluster, give it an empty directory: the leader sends it the data"
)


def check_name(stored: ClusterState, settings: Settings) -> None:
    """Raise `StartupError` if the flags describe another node than the directory does.

    Another name at the member's own address is ignored, like the other flags of the first start.
    """
    name, own = settings.node_id, stored.own_member
    if name is None or name == own.node_id:
        return
    address = settings.configured_addresses.get(name)
    if address != own.advertise_addr:
        raise startup_error(
            f"--node-id is {name}, but {settings.data_dir} is the directory of the member "
            f"{own.node_id} of the cluster {stored.cluster_name!r}, or a copy of it",
            f"{_ADD_EMPTY}; if this is {own.node_id} itself, start it with --node-id {own.node_id}",
        )


def refuse_data(settings: Settings, storage: Storage) -> StartupError:
    """Return the error for a new node that has data, but is to join others."""
    rule = "but a node must be empty to bootstrap a cluster with others or to join one"
    if _last_term(storage):
        return startup_error(
            f"{settings.data_dir} holds data from a member of a cluster, as a copy of its "
            f"directory does, {rule}",
            _ADD_EMPTY,
        )
    return startup_error(
        f"{settings.data_dir} holds the data of a standalone server, {rule}",
        f"{_ADD_EMPTY}; if there is no cluster yet, start this one with --replication-role leader "
        "and without --cluster-peers, and let new nodes join it",
    )


def _last_term(storage: Storage) -> int:
    """Return the term of the last entry: 0 unless an elected leader has written to this log."""
    log, snapshot = storage.log, storage.snapshots.current
    terms = [batch.term for batch in log.read(log.last_index)] if log.last_index else []
    return max([0 if snapshot is None else snapshot.term, *terms])


class AddressCheck:
    """Dials the address of this node, until it is known who answers there.

    The original answers with a notice, which arrives at `IdentityGuard`. Used on the loop's thread.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._task: asyncio.Task[None] | None = None
        self._has_tried = False
        self._has_ended = False

    @property
    def is_pending(self) -> bool:
        """Whether the first attempt is under way."""
        return self._task is not None and not self._has_tried and not self._has_ended

    def attempt(self, own: StoredMember) -> None:
        """Dial once, unless that is under way or no longer needed."""
        if not self._has_ended and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._probe(own))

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
        self._has_tried = True
