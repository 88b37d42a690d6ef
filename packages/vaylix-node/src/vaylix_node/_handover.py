"""A transfer of leadership that the user has asked for.

It is tried once, since the leader accepts no proposal while it waits for its successor.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from vaylix_node._errors import NotAppliedError, OutcomeUnknownError
from vaylix_node.internal.members.leadership import transfer_to_best
from vaylix_node.internal.network.wire import TransferLeader
from vaylix_node.internal.raft.successors import Cause
from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from vaylix_node._runtime import Runtime


async def hand_over(runtime: Runtime, successor: str | None, deadline: float) -> None:
    """Return once the successor leads; without one, once another node than this one does."""
    status = runtime.driver.status

    def is_done() -> bool:
        if successor is None:
            return status.leader_id not in {None, status.node_id}
        return status.leader_id == successor

    if not is_done():
        _begin(runtime, successor)
    while not is_done():
        if runtime.refusal is not None or asyncio.get_running_loop().time() >= deadline:
            reason = runtime.refusal or "the successor has not taken over in time"
            raise OutcomeUnknownError(f"{reason}; it may still lead, check `Node.status`")
        await runtime.wait_for_change()


def _begin(runtime: Runtime, successor: str | None) -> None:
    driver, peers = runtime.driver, runtime.member.peers
    raft = driver.status.raft
    if raft is None or raft.leader_id is None:
        raise NotAppliedError(runtime.explain())
    if successor is None:
        has_begun = transfer_to_best(driver, Cause.LEAVING, peers.connected_address) is not None
    elif successor not in raft.configuration.voters:
        voters = ", ".join(raft.configuration.voters)
        raise NotAppliedError(f"{successor} is not a voter; choose one of {voters}")
    elif successor == driver.status.node_id:
        has_begun = peers.request(raft.leader_id, TransferLeader())
    elif not driver.status.is_leader:
        raise NotAppliedError(f"call this on the leader {raft.leader_id}, or on {successor}")
    elif has_begun := peers.connected_address(successor) is not None:
        try:
            driver.transfer_to(successor)
        except RefusedError as error:
            raise NotAppliedError(f"{error}; try again") from error
    if not has_begun:
        raise NotAppliedError("the leader has no reachable successor; start one, and try again")
