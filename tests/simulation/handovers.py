"""Follows each handover, and the election that it causes.

A leader that still serves hands over for a slow disk or a priority. No fewer nodes may have a
leader afterwards. The operator stops, cuts and pauses nodes, too, so a handover is judged only if
the leader had time to learn of the last outage, and none has followed.
"""

import asyncio
from collections import defaultdict
from contextvars import Context
from dataclasses import dataclass
from enum import Enum

from simulation.reached import State, reach
from simulation.rules import require
from simulation.timeouts import timeouts
from simulation.world.loop import current_process, loop, unix_time


class Reason(Enum):
    """The end of the line that the leader logs."""

    STALL = "since the disk of this node has stalled"
    SLOW_DISK = "since the disk of this node is slow"
    PRIORITY = "it has a higher priority"


@dataclass
class _Handover:
    successor: str
    reason: Reason | None = None
    # Whether the successor was told to campaign, and has done so for that reason.
    is_sent: bool = False
    is_obeyed: bool = False


class Handovers:
    def __init__(self):
        self.site = None
        # By node: the terms in which it has led, or was asked to. No server counts more.
        self.tenures = defaultdict(set)
        self._drivers = {}
        # By cluster and term.
        self._handovers = {}
        self._led = set()
        # By process.
        self._last = {}

    @property
    def notice_seconds(self):
        """Until the leader knows of a silent cut between two others."""
        return max(3, timeouts.election_seconds_max) + 3

    def cause_of(self, node, term):
        """Return the reason for the handover that has caused the election of a term, if one has."""
        cluster_id = _cluster_id(self._drivers[node.process])
        # An election without a winner causes the next one.
        while term > 1 and (cluster_id, term - 1) not in self._led:
            term -= 1
        handover = self._handovers.get((cluster_id, term - 1))
        return handover.reason if handover and handover.is_obeyed else None

    def on_join(self, driver, _identity):
        self._drivers[current_process.get()] = driver

    def on_transfer(self, driver, name):
        handover = self._last[current_process.get()] = _Handover(name)
        self._handovers[_cluster_id(driver), driver.status.term] = handover
        self.tenures[name].add(driver.status.term + 1)

    def on_timeout_now(self, message, recipient):
        handover = self._handovers[message.cluster_id, message.term]
        handover.is_sent |= recipient == handover.successor

    def on_vote_request(self, message):
        handover = self._handovers.get((message.cluster_id, message.term - 1))
        if handover and handover.is_sent and message.forced:
            handover.is_obeyed |= message.sender == handover.successor

    def on_log_line(self, process, text):
        if f"] {process.name} leads in term " in text:
            driver = self._drivers[process]
            self.tenures[process.name].add(driver.status.term)
            self._led.add((_cluster_id(driver), driver.status.term))
        for reason in (each for each in Reason if text.rstrip().endswith(each.value)):
            handover = self._last[process]
            handover.reason = reason
            if reason is not Reason.STALL:
                # The check must outlast the server.
                check = self._no_fewer_serve(process, handover, self._serving())
                task = loop.create_task(check, context=Context())
                task.add_done_callback(loop.fail_with)

    def _serving(self):
        """Return the nodes that lead, or that answer the leader of their term."""
        statuses = {
            node: driver.status
            for node in self.site.running
            if (driver := self._drivers.get(node.process)) and node.process.withheld is None
        }
        led = {
            (name, each.term)
            for each in statuses.values()
            if each.is_leader
            for name in (each.node_id, *_answering(each))
        }
        return {node for node, status in statuses.items() if (node.name, status.term) in led}

    async def _no_fewer_serve(self, process, handover, before):
        known_at = unix_time() - self.notice_seconds
        for _ in range(3):
            await asyncio.sleep(timeouts.election_seconds_max + 1)
            expected = {node for node in before if node in self.site.running and not node.paused_in}
            after = self._serving()
            if self.site.had_outage(known_at) or len(after) >= len(expected):
                reach(State.HANDOVER_JUDGED, when=not self.site.had_outage(known_at))
                return
        rule = "no handover leaves fewer nodes serving"
        require(False, rule, process.name, handover, "serving:", sorted(map(str, after)))


def _answering(leader):
    peers = leader.raft.peers
    return [peer.node_id for peer in peers if peer.contact_ticks < leader.election_ticks_min]


def _cluster_id(driver):
    return driver._node._state.cluster_id


handovers = Handovers()
