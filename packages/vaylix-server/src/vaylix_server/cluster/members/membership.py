"""Members that operators add and remove, through the log and one at a time.

join      the leader calls the new node -> who it is -> log -> the node hears of its group, receives
          the log, and gets a vote once it has caught up
remove    is a majority of the others there? -> log -> the node is told
          A leader that is to go hands over first, and asks its successor.

Every node follows the members of its log: they are whom it calls, and whom it lets in.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply, Ok, Reply
from vaylix_replication import Join, JoinAsLearner, MemberKind
from vaylix_replication import Leave as LeaveGroup
from vaylix_replication.errors import ChangeInProgressError, NotReadyError, RefusedError
from vaylix_server.cluster.members.state import judge_invited
from vaylix_server.cluster.network.wire import Dismissed, Leave

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication import Configuration, Member, MembershipChange
    from vaylix_server.cluster.network.wire import Hello, TakeIn
    from vaylix_server.cluster.node import ClusterNode

__all__ = ["Membership"]

# How often what could not be done yet is tried again.
RETRY_SECONDS: Final = 0.1
# A client waits 30 seconds for an answer, unless told otherwise.
PATIENCE_SECONDS: Final = 20.0


class _Pending:
    """What an operator waits for: that a node is a member, or is none."""

    def __init__(
        self, name: str, address: str | None, answer: Callable[[Reply], None], timer: asyncio.Handle
    ) -> None:
        self.name = name
        # None to remove the node.
        self.address = address
        self.answer = answer
        self.timer = timer
        # Why it has not happened yet.
        self.obstacle = ""


class Membership:
    """Who belongs to the group, and changes of that. Used on the loop's thread only."""

    def __init__(self, node: ClusterNode, *, silence_ms_max: int) -> None:
        self._node = node
        self._loop = asyncio.get_running_loop()
        # How long a removal waits to hear the voters that remain.
        self._silence_ms_max = silence_ms_max
        self._pending: _Pending | None = None
        self.is_member = True
        # Nodes whose log was newer when they greeted: they know better where they are reached.
        self._ahead: dict[str, Hello] = {}

    # What operators ask for

    def join(self, name: str, address: str, answer: Callable[[Reply], None]) -> None:
        """Add a node, or let it have another address; answer once the log says so."""
        host, _, port = address.rpartition(":")
        if not name or not host or not port.isascii() or not port.isdigit():
            answer(_refuse("a node has a name, and an address host:port"))
        elif self._begin(name, address, answer):
            if self._find(name) is None:
                # Its greeting says which directory it has; see `greeted`.
                self.keep_links()
            else:
                self._propose(Join(name, address))

    def remove(self, name: str, answer: Callable[[Reply], None]) -> None:
        """Remove a node, unless too few would be left; answer once the log says so."""
        if self._begin(name, None, answer):
            self._remove_when_safe(self._pending, self._node.driver.tick_count)

    def _remove_when_safe(self, pending: _Pending | None, asked_tick: int) -> None:
        """Wait for new answers of the other voters: one may have failed a moment ago."""
        if pending is None or pending is not self._pending:
            return
        driver, name = self._node.driver, pending.name
        waited_ticks = driver.tick_count - asked_tick
        danger = self._danger_without(name, waited_ticks)
        if (refusal := driver.refusal()) is not None:
            self._end(refusal)
        elif danger is not None and waited_ticks * driver.tick_ms <= self._silence_ms_max:
            self._loop.call_later(RETRY_SECONDS, self._remove_when_safe, pending, asked_tick)
        elif danger is not None:
            self._end(_refuse(danger))
        elif name == self._node.node_id:
            self.hand_over()
            self._ask_successor()
        else:
            self._propose(LeaveGroup(name))

    def hand_over(self) -> bool:
        """Hand leadership to the voter that is nearest; return whether that has begun."""
        driver = self._node.driver
        status = driver.status
        if status is None or not driver.is_answering:
            return False
        voters = [peer for peer in status.peers if peer.node_id in status.configuration.voters]
        if not voters:
            return False
        successor = max(voters, key=lambda peer: (peer.match, -peer.contact_ticks))
        with suppress(RefusedError):
            driver.transfer_to(successor.node_id)
            return True
        return False

    def pause(self, *, is_paused: bool) -> Reply:
        """Let this node stand still, or go on, if no other one waits for it."""
        driver = self._node.driver
        own = self._find(self._node.node_id)
        if own is None or own.kind is MemberKind.VOTER:
            return _refuse(
                f"{self._node.node_id} has a vote, so others wait for it; only a node that reads "
                "along can be paused",
                what="replication goes on",
            )
        driver.is_paused = is_paused
        self._node.record("replication_pause", {"paused": str(is_paused).lower()})
        return Ok()

    def _danger_without(self, name: str, waited_ticks: int) -> str | None:
        """Return why the group could not go on without a member, None if it could."""
        driver = self._node.driver
        status = driver.status
        assert status is not None
        voters = [voter for voter in status.configuration.voters if voter != name]
        if len(voters) == len(status.configuration.voters):
            return None
        if not voters:
            return f"{name} is the last one with a vote"
        # An answer of the first tick may have been on its way before.
        there = {peer.node_id for peer in status.peers if peer.contact_ticks < waited_ticks - 1}
        missing = [voter for voter in voters if voter not in there | {self._node.node_id}]
        quorum = len(voters) // 2 + 1
        if len(voters) - len(missing) >= quorum:
            return None
        return (
            f"without {name} {quorum} of {len(voters)} voters must agree, and {', '.join(missing)} "
            "cannot be reached; bring that back, or remove it first"
        )

    def _begin(self, name: str, address: str | None, answer: Callable[[Reply], None]) -> bool:
        refusal = self._node.driver.refusal()
        if refusal is not None:
            answer(refusal)
        elif self._pending is not None:
            answer(_refuse(f"{self._pending.name} is being added or removed; try again"))
        else:
            timer = self._loop.call_later(PATIENCE_SECONDS, self._give_up)
            self._pending = _Pending(name, address, answer, timer)
            return True
        return False

    def _give_up(self) -> None:
        pending = self._pending
        assert pending is not None
        reason = pending.obstacle or self._node.peers.failure(pending.name)
        self._end(
            _refuse(
                f"it took too long{': ' if reason else ''}{reason}; it may still happen, and SHOW "
                "CLUSTER tells"
            )
        )

    def _end(self, reply: Reply) -> None:
        pending, self._pending = self._pending, None
        assert pending is not None
        pending.timer.cancel()
        self.keep_links()
        pending.answer(reply)

    def _propose(self, change: MembershipChange) -> None:
        """Log a change, as soon as the one before it is committed."""
        pending = self._pending
        if pending is None or pending.name != change.node_id:
            return
        try:
            self._node.driver.change_members(change)
        except (ChangeInProgressError, NotReadyError) as error:
            pending.obstacle = str(error)
            self._loop.call_later(RETRY_SECONDS, self._propose, change)
        except RefusedError as error:
            self._end(_refuse(str(error)))
        else:
            pending.obstacle = ""
            # Perhaps nothing was to be changed.
            self._look()

    def _ask_successor(self) -> None:
        """Ask the next leader to remove this node, until it has done so."""
        if self._pending is None or self._pending.name != self._node.node_id:
            return
        leader = self._node.driver.leader
        if leader is not None and leader[0] != self._node.node_id:
            self._node.peers.ask(leader[0], Leave())
        self._loop.call_later(RETRY_SECONDS, self._ask_successor)

    # What other nodes say

    def judge(self, hello: Hello, dialed: str) -> bool:
        """Return whether a node is the one that an operator wants to add; raises `StreamError`."""
        pending, group = self._pending, self._node.group
        if pending is None or pending.name != dialed or group is None:
            return False
        if pending.address is None or group.find(dialed) is not None:
            return False
        judge_invited(group, hello, dialed)
        return True

    def greeted(self, hello: Hello) -> None:
        """Log a new member: it has proven itself, and said which directory it has."""
        pending = self._pending
        if pending is not None and pending.address is not None and pending.name == hello.node_id:
            self._propose(Join(pending.name, pending.address, hello.directory_id))

    def welcome(self, hello: Hello) -> None:
        """Call a node of the group back, if this one has missed its join or its new address."""
        if hello.log_end > self._node.driver.log_end:
            self._ahead[hello.node_id] = hello
            self.keep_links(and_former=True)

    def let_go(self, name: str) -> None:
        """Remove a member that has led until now, and asks for it."""
        driver = self._node.driver
        if driver.is_answering:
            try:
                driver.change_members(LeaveGroup(name))
            except RefusedError as error:
                self._node.tell(f"{name} is to be removed: {error}; it asks again")

    def take_in(self, request: TakeIn) -> str:
        """Log a node that reads along, or ask the leader to; return what comes of it."""
        driver, name = self._node.driver, request.node_id
        if driver.is_answering:
            try:
                driver.change_members(JoinAsLearner(name, request.address, request.directory_id))
            except RefusedError as error:
                return f"{name} cannot be added: {error}"
            return f"{name} is being added, and will be called"
        leader = driver.leader
        if leader is None:
            return "there is no leader now"
        self._node.peers.ask(leader[0], request)
        return f"{leader[0]} was asked to add {name}"

    def dismissed(self) -> None:
        """Take note that this node is no member any more."""
        self._node.tell("this node was removed from the cluster; nothing reaches it any more")
        self.is_member = False
        self.keep_links()
        if self._pending is not None and self._pending.name == self._node.node_id:
            self._end(Ok())

    # What the log says

    def follow(self, configuration: Configuration, is_committed: bool) -> None:  # noqa: FBT001
        """Go by the members that the log names."""
        group = self._node.group
        assert group is not None
        followed = group.follow(configuration)
        if followed is not group:
            self._node.store(followed)
            for member in followed.members:
                if group.find(member.node_id) is None:
                    self._node.peers.restart(member.node_id)
        if is_committed and self._node.driver.is_answering:
            for name in self._node.peers.addresses:
                if configuration.find(name) is None and not self._is_invited(name):
                    self._node.peers.ask(name, Dismissed())
        if is_committed or followed is not group:
            self.keep_links(and_former=not is_committed)
        self._look()

    def keep_links(self, *, and_former: bool = False) -> None:
        """Call all members, and the node that is to become one."""
        group, peers = self._node.group, self._node.peers
        assert group is not None
        if not self.is_member:
            peers.set_members({})
            return
        addresses = peers.addresses if and_former else {}
        addresses |= {member.node_id: member.advertise_addr for member in group.members}
        end = self._node.driver.log_end
        self._ahead = {name: hello for name, hello in self._ahead.items() if hello.log_end > end}
        addresses |= {name: hello.address for name, hello in self._ahead.items()}
        pending = self._pending
        if pending is not None and pending.address is not None:
            addresses.setdefault(pending.name, pending.address)
        addresses.pop(self._node.node_id, None)
        peers.set_members(addresses)

    def _is_invited(self, name: str) -> bool:
        pending = self._pending
        return pending is not None and pending.name == name and pending.address is not None

    def _find(self, name: str) -> Member | None:
        status = self._node.driver.status
        return None if status is None else status.configuration.find(name)

    def _look(self) -> None:
        """Answer the operator when the log says what was asked for, for good."""
        pending, status = self._pending, self._node.driver.status
        if pending is None or status is None or status.configuration_index > status.commit:
            return
        member = status.configuration.find(pending.name)
        if pending.address is None:
            is_done = member is None
        else:
            is_done = member is not None and member.address == pending.address
        if is_done:
            voters = len(status.configuration.voters)
            what = "removed" if member is None else "a member"
            if member is not None and member.kind is MemberKind.JOINING:
                what += ", and votes once it has caught up"
            self._node.tell(
                f"{pending.name} is {what}; {voters // 2 + 1} of {voters} voters must agree"
            )
            self._end(Ok())


def _refuse(reason: str, what: str = "the members are not changed") -> ErrorReply:
    code = ErrorCode.INVALID_ARGUMENTS
    return ErrorReply(code.code, code.title, f"{what}: {reason}")
