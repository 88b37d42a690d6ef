"""The ranking that chooses the successor in every handover. It knows no clock and no socket."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from vaylix_replication import PeerStatus, Status


class Cause(Enum):
    """Why a leader hands over, which decides whether a successor would improve anything."""

    # It stops, is removed or has diverged, or its user asks for it.
    LEAVING = auto()
    # Its entries do not arrive, so a successor must win with the log that it has.
    LOST_ENTRIES = auto()
    # The writes that are forwarded to it do not arrive, or its disk hangs.
    STALLED_WRITES = auto()
    MAINTENANCE = auto()
    # With these two it still serves, so a successor must serve every node that it does.
    SLOW_DISK = auto()
    PRIORITY = auto()


class Report(msgspec.Struct, frozen=True):
    """What a member has last said of itself. An embedded node says nothing."""

    priority: int = 1
    is_diverged: bool = False
    is_unready: bool = False
    is_in_maintenance: bool = False
    # 1 near its memory limit, and 2 if it would refuse all writes that add data as the leader.
    memory_shortage: int = 0
    has_slow_disk: bool = False
    delays_votes: bool = False
    # Why its writes keep timing out.
    stall: str | None = None
    # The voters that it does not reach.
    unreached: tuple[str, ...] = ()
    # The term of the leader to which its forwarded writes get lost.
    losing_term: int = 0


NO_REPORT: Final = Report()


class _Merits(NamedTuple):
    """In the order of their weight; greater is better."""

    can_win: bool
    wins_without_leader: bool
    is_ready: bool
    takes_writes: bool
    # Minus the number of the nodes that the leader reaches, and this voter does not.
    reach: int
    # Minus its `memory_shortage`.
    memory: int
    has_quick_disk: bool
    # Its own writes succeed. If not, the fault may be that of the leader.
    gets_through: bool
    keeps_up: bool
    priority: int
    match: int
    recency: int


def rank_successors(
    cause: Cause,
    status: Status,
    reports: Mapping[str, Report],
    *,
    silent_ticks: int,
    recent_commit: int,
    among: Container[str] | None = None,
) -> list[PeerStatus]:
    """Return the voters that would do better than the leader with this status, the best first.

    `among` names the voters that the leader's fault has shown to work; only these lead and vote.
    """
    leader, voters = status.leader_id or "", status.configuration.voters
    names = (leader, *(peer.node_id for peer in status.peers))
    said = {name: reports.get(name, NO_REPORT) for name in names}
    heard = {peer.node_id: peer.match for peer in status.peers if peer.contact_ticks < silent_ticks}
    if among is None:
        among = voters
        electors = [name for name in voters if not said.get(name, NO_REPORT).delays_votes]
    else:
        electors = [name for name in voters if name in among]

    def judge(peer: PeerStatus) -> _Merits:
        name, own = peer.node_id, said[peer.node_id]
        cut = {
            other
            for other in (leader, *heard)
            if other in own.unreached or name in said[other].unreached
        }
        votes = (name in heard) * sum(
            cause is not Cause.LOST_ENTRIES or heard[other] <= peer.match
            for other in electors
            if other in heard and other not in cut
        )
        return _Merits(
            can_win=votes + (leader in electors) > len(voters) // 2,
            wins_without_leader=votes > len(voters) // 2,
            # `match` is 0 until a member has answered in this term.
            is_ready=name in heard and peer.match > 0 and not own.is_unready,
            takes_writes=not own.is_in_maintenance,
            reach=-len(cut),
            memory=-own.memory_shortage,
            has_quick_disk=not (own.has_slow_disk or own.delays_votes),
            gets_through=own.stall is None and own.losing_term != status.term,
            keeps_up=peer.match >= recent_commit,
            priority=own.priority,
            match=peer.match,
            recency=-peer.contact_ticks,
        )

    def improves(peer: PeerStatus) -> bool:
        has = judge(peer)
        can_serve = has.can_win and has.is_ready
        has_memory = has.memory >= -said[leader].memory_shortage
        is_sound = can_serve and has.reach == 0 and has_memory and has.has_quick_disk
        return {
            Cause.LEAVING: True,
            # Even a voter in maintenance: its election removes the entries that block all writes.
            Cause.LOST_ENTRIES: has.wins_without_leader,
            Cause.STALLED_WRITES: has.wins_without_leader and has.takes_writes,
            Cause.MAINTENANCE: can_serve,
            Cause.SLOW_DISK: is_sound and has.wins_without_leader,
            Cause.PRIORITY: is_sound and has.gets_through and has.priority > said[leader].priority,
        }[cause]

    fit = {
        name for name in names if name in voters and name in among and not said[name].is_diverged
    }
    successors = (peer for peer in status.peers if peer.node_id in fit and improves(peer))
    return sorted(successors, key=judge, reverse=True)
