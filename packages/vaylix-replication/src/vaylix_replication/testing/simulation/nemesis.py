"""Injects faults: each kind at its own random times, each fault healed after a while."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication import Configuration, Join, JoinAsLearner, Leave, MemberKind
from vaylix_replication.errors import RefusedError
from vaylix_replication.testing.simulation.disk_faults import DiskFaults
from vaylix_replication.testing.simulation.events import EventKind
from vaylix_replication.testing.simulation.process import SEMANTICS_VERSION_MAX, Process
from vaylix_replication.testing.simulation.schedule import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication import MembershipChange
    from vaylix_replication.testing.simulation.world import World


class Nemesis:
    """Injects faults until the simulation is healed. Scheduled ones are dropped then."""

    def __init__(self, world: World, processes: dict[str, Process]) -> None:
        self._world = world
        self._options = world.options
        self._network = world.network
        self._events = world.events
        self._random = world.source("nemesis")
        self._processes = processes
        # The newest state machine version that any log may hold.
        self.semantics_version = 1
        # The leader whose change of the membership no other node has received, see `_rival`.
        self._first_rival: Process | None = None

    def begin(self) -> None:
        """Schedule every kind of fault."""
        options = self._options
        self._repeat(options.crash_interval_ms, self._crash)
        self._repeat(options.partition_interval_ms, self._partition)
        self._repeat(options.pause_interval_ms, self._pause)
        self._repeat(options.transfer_interval_ms, self._transfer)
        self._repeat(options.membership_interval_ms, self._change_membership)
        self._repeat(options.clock_jump_interval_ms, self._jump_clock)
        self._repeat(options.campaign_interval_ms, self._campaign)
        self._repeat(options.semantics_interval_ms, self._raise_semantics)
        self._repeat(options.report_down_interval_ms, self._report_down)
        disks = DiskFaults(self._world, self._processes)
        self._repeat(options.hang_interval_ms, disks.hang)
        self._repeat(options.rollback_interval_ms, disks.roll_back)

    def _repeat(self, interval_ms: int, action: Callable[[], None]) -> None:
        """Repeat an action at random times."""
        if interval_ms:
            delay_us = int(self._random.random() * 2 * interval_ms * MILLISECOND)
            self._later(delay_us, self._act, interval_ms, action)

    def _act(self, interval_ms: int, action: Callable[[], None]) -> None:
        action()
        self._repeat(interval_ms, action)

    def _later(self, delay_us: int, action: Callable[..., None], *arguments: object) -> None:
        """Call `action` after a delay, unless everything is healed by then."""
        self._world.schedule.after(delay_us, self._unless_healed, action, arguments)

    def _unless_healed(self, action: Callable[..., None], arguments: tuple[object, ...]) -> None:
        if self._world.faulty:
            action(*arguments)

    def leader_elected(self, process: Process) -> None:
        """Inject a fault before a new leader has sent anything, or just after."""
        if not self._world.faulty:
            return
        if self._options.membership_interval_ms and self._random.random() < 0.3:
            # Too early: nothing of its own term is committed yet.
            self._later(0, self._change_membership_on, process)
        delay_us = int(self._random.random() ** 2 * 40 * MILLISECOND)
        if self._options.rolling_isolation:
            self._later(delay_us, self._roll, process)
        elif self._options.rival_changes:
            self._rival(process)
        elif self._random.random() < self._options.leader_trouble:
            action = self._random.choice((self._isolate_node, self._crash_leader))
            self._later(delay_us, action, process)

    def handing_over(self, process: Process) -> None:
        """Cut the links to an old leader, so that it does not hear of its successor."""
        if self._world.faulty and self._random.random() < self._options.deaf_transfer:
            self._events[EventKind.DEAF_TRANSFER] += 1
            self._cut({(other, process.node_id) for other in self._processes})

    def log_cut(self, process: Process) -> None:
        """Crash a node while it replaces the end of its log."""
        if self._random.random() < self._options.cut_trouble:
            delay_us = int(self._random.random() ** 2 * self._options.sync_ms_max * MILLISECOND)
            self._later(delay_us, self._crash_in_cut, process)

    # -- Processes ------------------------------------------------------------------------------

    def _any_or_leader(self) -> Process:
        leaders = [p for p in self._processes.values() if p.is_leader]
        hits_leader = leaders and self._random.random() < 0.5
        return self._random.choice(leaders if hits_leader else list(self._processes.values()))

    def _crash_leader(self, process: Process) -> None:
        if process.alive:
            self._events[EventKind.CRASH_OF_LEADER] += 1
            process.crash_and_restart()

    def _crash_in_cut(self, process: Process) -> None:
        if process.alive:
            self._events[EventKind.CRASH_IN_CUT] += 1
            process.crash_and_restart(in_cut=self._random.random() < 0.5)

    def _crash(self) -> None:
        if self._random.random() < 0.1:
            self._events[EventKind.CRASH_OF_ALL] += 1
            for process in self._processes.values():
                process.crash_and_restart()
        else:
            self._any_or_leader().crash_and_restart()

    def _pause(self) -> None:
        duration_us = int(self._random.uniform(20, 500) * MILLISECOND)
        process = self._any_or_leader()
        process.pause(duration_us)
        self._events[EventKind.PAUSE] += 1
        self._perhaps_set_clock(process)

    def _jump_clock(self) -> None:
        self._set_clock(self._any_or_leader())

    def _perhaps_set_clock(self, process: Process) -> None:
        """Set the clock together with another fault, as it happens in practice."""
        if self._options.clock_jump_interval_ms and self._random.random() < 0.5:
            self._set_clock(process)

    def _set_clock(self, process: Process) -> None:
        self._events[EventKind.CLOCK_JUMP] += 1
        process.wall_offset_ms = self._random.randint(-5000, 5000)

    # -- Links ----------------------------------------------------------------------------------

    def _partition(self) -> None:
        """Cut links in one of several shapes, and heal them after a while."""
        nodes = list(self._processes)
        self._random.shuffle(nodes)
        shape = self._random.choice(
            (self._isolate, self._halve, self._one_way, self._bridge, self._swizzle)
        )
        shape(nodes)

    def _cut(
        self, links: set[tuple[str, str]], shortest_ms: float = 50, longest_ms: float = 700
    ) -> None:
        duration_us = int(self._random.uniform(shortest_ms, longest_ms) * MILLISECOND)
        self._network.cut(links)
        self._later(duration_us, self._reconnect, links)

    def _reconnect(self, links: set[tuple[str, str]]) -> None:
        self._network.cut_links -= links

    def _isolate(self, nodes: list[str]) -> None:
        leaders = [p for p in self._processes.values() if p.is_leader]
        victim = leaders[0] if leaders and self._random.random() < 0.7 else None
        self._isolate_node(victim or self._processes[nodes[0]])

    def _roll(self, process: Process) -> None:
        self._events[EventKind.ROLLING_ISOLATION] += 1
        self._network.cut_links.clear()
        self._network.cut(_links_of(process.node_id, list(self._processes)))

    def _rival(self, leader: Process) -> None:
        """Let two leaders, one after the other, each remove a member without the other.

        The first appends its change after it was isolated. Its successor removes a member, too, as
        soon as it leads, and each of the two is connected to one half of the nodes. If one could
        commit with such a half, it would contradict the other.
        """
        first, self._first_rival = self._first_rival, None
        if first is None or first is leader or not first.alive:
            self._remove_unheard_soon(leader)
            return
        self._divide(first.node_id, leader.node_id)
        self._later(0, self._remove_another, leader)

    def _remove_unheard_soon(self, leader: Process) -> None:
        delay_us = int(self._random.uniform(10, 100) * MILLISECOND)
        self._later(delay_us, self._remove_unheard, leader)

    def _remove_unheard(self, leader: Process) -> None:
        if not leader.is_leader:
            return
        if leader.raft.term_at(leader.raft.commit) != leader.raft.term:
            # It must have committed something of its own term before it may change anything.
            self._remove_unheard_soon(leader)
        else:
            self._first_rival = leader
            self._network.cut_links.clear()
            self._cut(_links_of(leader.node_id, list(self._processes)), 300, 1000)
            self._remove_another(leader)

    def _remove_another(self, leader: Process) -> None:
        members = leader.raft.status().configuration.members
        others = sorted(m.node_id for m in members if m.node_id != leader.node_id)
        if others:
            self._propose_change(leader, Leave(self._random.choice(others)))

    def _divide(self, first: str, second: str) -> None:
        """Put two nodes into different halves, long enough for an election in each."""
        rest = [n for n in self._processes if n not in (first, second)]
        self._random.shuffle(rest)
        half = len(rest) // 2
        self._events[EventKind.RIVAL_CHANGES] += 1
        self._network.cut_links.clear()
        self._cut(_links_between([first, *rest[:half]], [second, *rest[half:]]), 300, 1000)

    def _isolate_node(self, process: Process) -> None:
        self._events[EventKind.ISOLATION] += 1
        self._perhaps_set_clock(process)
        self._cut(_links_of(process.node_id, list(self._processes)))

    def _halve(self, nodes: list[str]) -> None:
        self._events[EventKind.HALVES] += 1
        self._cut_in_the_middle(nodes)

    def _cut_in_the_middle(self, nodes: list[str]) -> None:
        self._cut(_links_between(nodes[: len(nodes) // 2], nodes[len(nodes) // 2 :]))

    def _one_way(self, nodes: list[str]) -> None:
        left = nodes[: self._random.randint(1, len(nodes))]
        self._events[EventKind.ONE_WAY] += 1
        self._cut({(a, b) for a in left for b in nodes if a != b and b not in left})

    def _bridge(self, nodes: list[str]) -> None:
        """Connect two halves only by one node that reaches both."""
        self._events[EventKind.BRIDGE] += 1
        self._cut_in_the_middle(nodes[1:])

    def _swizzle(self, nodes: list[str]) -> None:
        """Isolate the nodes one after the other, and reconnect them in another order."""
        self._events[EventKind.SWIZZLE] += 1
        for node in nodes:
            delay_us = int(self._random.uniform(0, 200) * MILLISECOND)
            self._later(delay_us, self._cut, _links_of(node, nodes))

    # -- Administration -------------------------------------------------------------------------

    def _leaders(self) -> list[Process]:
        return [p for p in self._processes.values() if p.is_leader and p.reachable]

    def _transfer(self) -> None:
        for leader in self._leaders():
            voters = leader.raft.status().configuration.voters
            waits = not self._options.transfers_at_once
            try:
                leader.raft.transfer_leadership(self._random.choice(voters), waits=waits)
            except RefusedError:
                continue
            self._events[EventKind.TRANSFER] += 1
            leader.pump()

    def _campaign(self) -> None:
        """Let some nodes campaign, as at the request of an operator."""
        for process in list(self._processes.values()):
            if self._random.random() < 0.5 or not process.reachable or process.is_leader:
                continue
            try:
                process.raft.campaign()
            except RefusedError:
                continue
            self._events[EventKind.CAMPAIGN] += 1
            process.pump()

    def _report_down(self) -> None:
        """Tell followers that their leader is down: all if it is, and some if it is not."""
        for process in list(self._processes.values()):
            leader = process.raft.leader_id
            if leader is None or not process.reachable or process.is_leader:
                continue
            if not self._processes[leader].alive or self._random.random() < 0.3:
                self._events[EventKind.REPORTED_DOWN] += 1
                process.raft.report_down(leader)
                process.pump()

    def _raise_semantics(self) -> None:
        """Raise the state machine version, or upgrade a node if a member does not support it."""
        for leader in self._leaders():
            version = leader.raft.status().semantics_version + 1
            index = leader.raft.next_index
            try:
                if leader.raft.propose_semantics(version) < index:
                    continue
            except RefusedError:
                continue
            self._events[EventKind.SEMANTICS] += 1
            self.semantics_version = max(self.semantics_version, version)
            leader.pump()
            return
        oldest = min(self._processes.values(), key=lambda p: p.semantics_version_max)
        if oldest.semantics_version_max < SEMANTICS_VERSION_MAX:
            self._events[EventKind.UPGRADE] += 1
            oldest.semantics_version_max += 1
            oldest.crash_and_restart()

    def _change_membership(self) -> None:
        for leader in self._leaders():
            self._change_membership_on(leader)

    def _change_membership_on(self, leader: Process) -> None:
        self._propose_change(leader, self._choose_change(leader.raft.status().configuration))

    def _propose_change(self, leader: Process, change: MembershipChange) -> None:
        if not (leader.is_leader and leader.reachable):
            return
        index = leader.raft.next_index
        try:
            if leader.raft.propose_membership(change) < index:
                return
        except RefusedError:
            return
        self._events[EventKind.CHANGE] += 1
        if isinstance(change, JoinAsLearner):
            self._events[EventKind.LEARNER] += 1
        leader.pump()

    def _choose_change(self, configuration: Configuration) -> MembershipChange:
        present = {member.node_id for member in configuration.members}
        absent = sorted(set(self._world.node_ids) - present)
        if absent and self._random.random() < 0.6:
            node_id = self._random.choice(absent)
            if node_id not in self._processes:
                # A new node without a membership.
                self._processes[node_id] = Process(self._world, node_id, Configuration(), self)
            kind = self._random.choice((Join, Join, JoinAsLearner))
            return kind(node_id, f"{node_id}:9173")
        learners = [m for m in configuration.members if m.kind is MemberKind.LEARNER]
        if learners and self._random.random() < 0.5:
            return Join(learners[0].node_id, learners[0].address)
        return Leave(self._random.choice(sorted(present)))


def _links_of(node: str, nodes: list[str]) -> set[tuple[str, str]]:
    return {link for other in nodes for link in ((node, other), (other, node))}


def _links_between(left: list[str], right: list[str]) -> set[tuple[str, str]]:
    return {link for a in left for b in right for link in ((a, b), (b, a))}
