"""What the manual promises while a fault lasts.

1. If a majority is healthy and connected, writes resume without an operator.
2. If writes keep failing, HEALTH and SHOW CLUSTER say so, whatever the cause.
3. If SHOW CLUSTER has said for a while that one node may fail, any one may.

The world decides whether a majority is healthy, not the servers. Each time limit counts from the
last outage, so these checks are sound while further faults begin and end. No cut affects the
operator, who writes at each node that claims to lead.
"""

import asyncio
import re
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from itertools import combinations

from simulation.balancer import probe
from simulation.handovers import Reason, handovers
from simulation.node import RefusedError
from simulation.reached import State, reach
from simulation.rules import eventually, expect, require
from simulation.timeouts import timeouts
from simulation.world.disk_faults import disk_faults
from simulation.world.journal import journal
from simulation.world.loop import current_process, unix_time
from simulation.world.network import SMALL_BYTES_MAX, Fault, network

LARGE_BYTES = 3 * SMALL_BYTES_MAX
_POLL_SECONDS = 0.5
_LEADS_AND_SERVES = ("leader", "true", "false")
# With these a node that is ready says that writes fail.
_REASONS_OF_FAILING_WRITES = {"writes_stalled", "ack_unavailable"}
# Only these may fail /readyz here. A new one could take all nodes out of service together.
_REASONS_OF_UNREADY_NODES = {
    *("election_in_progress", "awaiting_leader", "catching_up", "replication_stale"),
    *("replication_paused", "disk_stalled", "log_failed", "log_rolled_back", "snapshot_refused"),
    "audit_failed",
}


class Limits:
    """The seconds that the timeouts of the plan allow."""

    def __init__(self):
        ack, election = timeouts.ack_seconds, timeouts.election_seconds_max
        # Shorter timeouts do not shorten the waits of a dial.
        self.resume = max(30, 10 * election)
        # A leader may need two election timeouts to step down, and its followers one to notice.
        # Writes that merely come late are reported when a second one has timed out.
        self.report = ack + max(3 * election, ack) + 2
        if _pairs(Fault.DROP_LARGE):
            # Each leader may hand over before it reports. One of three successors has led before.
            # A longer ack timeout delays each handover.
            self.report += 3 * timeouts.extend(2 * election + 1, acks=1)
        # Until the leader knows of a voter that is silent, or that stores nothing.
        self.notice = ack + election + 2
        # Until a follower that is cut off fails /trafficz.
        self.traffic = election + max(6, 2 * election) + 1


class _Writer:
    """Writes at `follower`, or else at each node that claims to lead.

    It begins a write at each poll, since one that hangs would hide when writes work again.
    """

    def __init__(self, site, size_bytes, follower=None):
        self._site, self._value, self._follower = site, "x" * size_bytes, follower
        self.began = unix_time()
        # When the last write that has succeeded was sent, and when it was acknowledged.
        self.sent_at = self.acknowledged_at = 0
        self.longest_pause = 0

    @property
    def calm_since(self):
        return max(self.began, *self._site.outages[-1:], 0)

    @property
    def failing_seconds(self):
        return unix_time() - max(self.calm_since, self.acknowledged_at)

    @property
    def works(self):
        return self.sent_at >= self.calm_since and self.failing_seconds < 4 * _POLL_SECONDS

    async def poll(self):
        """Write, let some time pass, and return the HEALTH of each node that has answered."""
        healths = await _ask_all(self._site, "health")
        leaders = [node for node, health in healths.items() if health["role"] == "leader"]
        for node in [self._follower] if self._follower else leaders:
            current_process.get().run_in_background(self._write(node))
        await asyncio.sleep(_POLL_SECONDS)
        return healths

    async def _write(self, node):
        sent_at = unix_time()
        with suppress(RefusedError):
            await node.ask(f"set progress {self._value}")
            self.longest_pause = max(self.longest_pause, self.failing_seconds)
            self.sent_at, self.acknowledged_at = max(self.sent_at, sent_at), unix_time()


async def writes_work_or_are_reported(site, seconds=0, *, size_bytes=1):
    """Check the first two promises for `seconds`, and then until one of them is fulfilled."""
    if site.is_standalone or not site.accepts_writes:
        await asyncio.sleep(seconds)
        return
    limits, writer, reported_at = Limits(), _Writer(site, size_bytes), 0
    while True:
        healths = await writer.poll()
        await _probes_fail_for_no_new_reason(healths)
        is_done = writer.works
        if not is_done:
            silent = await _silent_reports(site)
            reported_at = reported_at if silent else unix_time()
            unreported_seconds = min(writer.failing_seconds, unix_time() - reported_at)
            require(unreported_seconds < limits.report, "failing writes are reported", silent)
            if has_healthy_majority(site):
                rule = "writes resume while a majority is healthy and connected"
                require(writer.failing_seconds < limits.resume, rule, _summary(healths))
            else:
                is_done = not silent
        if is_done and unix_time() >= writer.began + seconds:
            break
    outcome = f"paused for {writer.longest_pause:.1f} s" if writer.works else "fail, as reported"
    journal.note("progress", f"writes {outcome}")


async def forwarded_writes_work_or_are_reported(site, node, *, size_bytes=1):
    """Check the second promise at a serving follower, whose leader may notice nothing."""
    if site.flags["follower-mode"] != "serve" or node not in site.ready or not site.accepts_writes:
        return
    limits, writer = Limits(), _Writer(site, size_bytes, node)
    while not writer.works:
        health = (await writer.poll()).get(node)
        if health is None or health["ready"] == "false":
            return
        # Its leader cannot warn of a follower that it does not hear.
        silent = await _silent_reports(site, shown_at=[node])
        if not silent:
            return
        rule = "failing writes of a follower are reported"
        require(writer.failing_seconds < limits.report, rule, node, silent)


async def forwarded_writes_resume(site, node):
    """Check the first promise with large writes at a serving follower."""
    limits, writer = Limits(), _Writer(site, LARGE_BYTES, node)
    while not writer.works:
        healths = await writer.poll()
        rule = "writes resume while a majority is healthy and connected"
        require(writer.failing_seconds < limits.resume, rule, node, _summary(healths))


async def tolerance_is_true(site, node):
    """Check the third promise with this node, which runs again afterwards."""
    if site.is_standalone or node not in _responsive(site) or not _shows_all_risks(site, node):
        return
    disk_faults.forbid()
    limits = Limits()
    if not await _says_that_one_may_fail(site):
        return
    async with site.workload.paused():
        # Some faults show only under writes, and some only under large ones.
        writer = _Writer(site, LARGE_BYTES)
        while unix_time() < writer.calm_since + limits.notice:
            await writer.poll()
            if not (leader := await _says_that_one_may_fail(site)):
                return
        if not _shows_all_risks(site, node):
            return
        reach(State.SPARE_LEADER_STOPPED if node is leader else State.SPARE_FOLLOWER_STOPPED)
        # A stop waits for the disk.
        if site.draw.random() < 0.5 or not _has_good_disk(node):
            site.kill(node)
        else:
            await site.stop(node)
        writer = _Writer(site, LARGE_BYTES)
        while not writer.works:
            healths = await writer.poll()
            rule = "any node may fail if show cluster says so"
            require(writer.failing_seconds < limits.resume, rule, node, _summary(healths))
        journal.note("progress", f"without {node}, writes paused for {writer.longest_pause:.1f} s")
    await site.start(node)


@asynccontextmanager
async def no_election(site, *, has_quick_moments=False):
    """For a fault that another leader would have, too. The site must be settled.

    If the disks have quick moments, the others can pass the test of a leader whose write has
    stalled. A handover for such a stall, or for a priority, excuses the election that it causes.
    """
    excuses = {Reason.PRIORITY, Reason.STALL} if has_quick_moments else {Reason.PRIORITY}
    leader = site.leader
    before = await leader.ask("health")
    yield
    after = await leader.ask("health")
    terms = range(int(before["current_term"]) + 1, int(after["current_term"]) + 1)
    causes = [handovers.cause_of(leader, term) for term in terms]
    reach(State.ELECTION_EXCUSED, when=causes)
    holds = excuses.issuperset(causes) if causes else after["role"] == "leader"
    require(holds, "a slow link, or slow disks on all nodes, cause no election", causes, after)


async def reports_of_slow_disks_end(site):
    """For disks that are quick again. A node learns that only from writes."""
    writer = _Writer(site, 1)

    async def have_ended():
        for node, health in (await writer.poll()).items():
            rule = "disk_slow ends when the disk is quick again"
            expect("disk_slow" not in reasons_of(health["reason"]), rule, node)

    await eventually(have_ended)


async def leaves_the_balancer(site, node):
    """For a serving follower that has just lost the means to forward requests."""
    began = unix_time()

    async def fails_probe():
        status, body = await probe(node.host, "/trafficz")
        rule = "a follower that cannot dial its leader fails /trafficz in time"
        # Its lag also makes it unready, but only after the ack timeout, which may be long.
        is_for_lag = "not ready" in str(body)
        expect(status == HTTPStatus.SERVICE_UNAVAILABLE and not is_for_lag, rule, node)

    await eventually(fails_probe, seconds=Limits().traffic)
    journal.note("progress", f"{node} fails /trafficz after {unix_time() - began:.1f} s")
    reach(State.BALANCER_LEFT)


def has_healthy_majority(site):
    """Whether the first promise applies. The manual names the faults that are only reported."""
    # Any voter may be elected. A slow link causes no election, even if it carries too little.
    is_exempt = any(node.is_in_maintenance for node in site.voters) or _pairs(Fault.SLOW)
    if is_exempt or not site.accepts_writes:
        return False
    mode = site.flags["write-ack-mode"]
    awaited = {mode.removeprefix("offsite-")} if mode.startswith("offsite-") else set()
    count = len(site.voters) if mode == "all" else len(site.voters) // 2 + 1
    healthy = [node for node in _responsive(site) if node.is_voter and _has_good_disk(node)]
    cut = [{*hosts} for fault, *hosts in network.cuts if fault is not Fault.FORGET]
    return any(
        awaited <= {node.name for node in majority}
        and all({one.host, other.host} not in cut for one, other in combinations(majority, 2))
        for majority in combinations(healthy, count)
    )


def reasons_of(text):
    """Return the names in the field `reason` of HEALTH."""
    return set(re.findall(r"(?:^|; )([a-z_]+)(?=:|;|$)", text))


def _shows_all_risks(site, failing):
    """Whether the leader can know of all that would stop writes without the node `failing`."""
    # A log fails only at its next growth on a full disk.
    if disk_faults.capacities:
        return False
    # A wrong MTU shows only on the links that carry entries.
    lossy = _pairs(Fault.DROP_LARGE)
    senders = {source for source, target in lossy if failing.host not in {source, target}}
    leader = site.leader.host
    return site.accepts_writes and all(
        host == leader or (leader, host) in lossy for host in senders
    )


async def _says_that_one_may_fail(site):
    """Return the leader if it says so."""
    for node, health in (await _ask_all(site, "health")).items():
        if health["role"] == "leader":
            with suppress(RefusedError):
                if int((await node.ask("show cluster")).get("failure_tolerance", 0)):
                    site.leader = node
                    return node
    return None


async def _silent_reports(site, shown_at=None):
    """Return the reports that hide failing writes. The HEALTH of one node suffices for an alert."""
    healths = await _ask_all(site, "health")
    reasons = {reason for health in healths.values() for reason in reasons_of(health["reason"])}
    reach(State.STALL_REPORTED, when="writes_stalled" in reasons)
    silent = {
        f"HEALTH of {node}": health["reason"]
        for node, health in healths.items()
        if (health["role"], health["ready"], health["maintenance_mode"]) == _LEADS_AND_SERVES
        if reasons.isdisjoint(_REASONS_OF_FAILING_WRITES)
    }
    for node, shown in (await _ask_all(site, "show cluster", shown_at)).items():
        if not re.search(r"writes are stopped|writes time out|no leader", shown.get("warning", "")):
            silent[f"warning of {node}"] = shown.get("warning")
    return silent


async def _probes_fail_for_no_new_reason(healths):
    for node, health in healths.items():
        if health["reason"] == "none":
            continue
        status, text = await probe(node.host, "/readyz")
        is_explained = reasons_of(text.partition(": ")[2]) & _REASONS_OF_UNREADY_NODES
        rule = "a node that serves reads passes /readyz"
        require(status != HTTPStatus.SERVICE_UNAVAILABLE or is_explained, rule, node, text)
        status, text = await probe(node.host, "/livez")
        rule = "/livez fails only if a restart is the remedy"
        is_explained = node.process is None or node.process.had_disk_fault
        require(status != HTTPStatus.SERVICE_UNAVAILABLE or is_explained, rule, node, text)


async def _ask_all(site, command, nodes=None):
    replies = {}
    for node in nodes or _responsive(site):
        with suppress(RefusedError):
            replies[node] = await node.ask(command)
    return replies


def _responsive(site):
    return [n for n in site.running if n.process.is_started and n.process.withheld is None]


def _has_good_disk(node):
    volume = node.process.volume
    is_faulty = volume in disk_faults.capacities or volume in disk_faults.delays
    return not (is_faulty or node.process.has_log_failed)


def _pairs(fault):
    return [(source, target) for each, source, target in network.cuts if each is fault]


def _summary(healths):
    return {node: (health["role"], health["reason"]) for node, health in healths.items()}
