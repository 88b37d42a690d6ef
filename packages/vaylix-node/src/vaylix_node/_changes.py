"""Membership changes on any node: the request goes to the leader, and its answer comes back."""

from __future__ import annotations

import asyncio
import secrets
from typing import TYPE_CHECKING, Final

from vaylix_node._errors import NodeError, NotAppliedError, OutcomeUnknownError
from vaylix_node._messages import Change, Changed
from vaylix_node.internal.raft.driver import NotLeaderError
from vaylix_node.internal.system import timeouts

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.member import Member

# By `Changed.outcome`; a subclass comes before its base.
_ERRORS: Final = {
    "not_leader": NotLeaderError,
    "refused": NotAppliedError,
    "unknown": OutcomeUnknownError,
}


class Changes:
    """Both sides of a change. For the loop's thread only. `send` also takes this node's name."""

    def __init__(self, member: Member, send: Callable[[str, Change | Changed], object]) -> None:
        self._member = member
        self._send = send
        self._pending: dict[bytes, tuple[Change, asyncio.Future[None]]] = {}

    async def request(
        self, leader: str, node_id: str, address: str | None, deadline: float
    ) -> None:
        """Return when the change is committed; raises the error of the leader."""
        change = Change(secrets.token_bytes(16), node_id, address)
        answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pending[change.request_id] = (change, answer)
        try:
            self._send(leader, change)
            async with timeouts.timeout_at(deadline):
                await answer
        except TimeoutError:
            raise OutcomeUnknownError(
                f"the leader {leader} has not confirmed the change of {node_id} in time; it may "
                "still happen, check `Node.members`"
            ) from None
        finally:
            del self._pending[change.request_id]

    def on_change(self, sender: str, change: Change) -> None:
        """Carry out the request of a member."""

        def answer(error: NodeError | None) -> None:
            outcome = next((name for name, kind in _ERRORS.items() if isinstance(error, kind)), "")
            self._send(sender, Changed(change.request_id, outcome, str(error or "")))

        if change.address is None:
            self._member.membership.remove(change.node_id, answer)
        else:
            self._member.joins.join(change.node_id, change.address, answer)

    def on_changed(self, reply: Changed) -> None:
        """End a request with the answer of the leader."""
        _, answer = self._pending.get(reply.request_id, (None, None))
        if answer is not None and not answer.done():
            if reply.outcome:
                answer.set_exception(_ERRORS.get(reply.outcome, OutcomeUnknownError)(reply.reason))
            else:
                answer.set_result(None)

    def on_removed(self, is_removed: Callable[[str], bool]) -> None:
        """End the removals that have happened: a node that leaves sends and gets no answer."""
        for change, _ in self._pending.values():
            if change.address is None and is_removed(change.node_id):
                self.on_changed(Changed(change.request_id, "", ""))

    def stop(self, reason: str) -> None:
        """End all requests as unknown."""
        for request_id in self._pending:
            self.on_changed(Changed(request_id, "unknown", reason))
