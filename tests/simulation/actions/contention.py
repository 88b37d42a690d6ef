"""Many programs at one lock, in a healthy period. So the time limits are tight."""

import asyncio
from contextlib import ExitStack, asynccontextmanager
from itertools import cycle

from simulation import invariants
from simulation.actions.faults import crash, freeze
from simulation.actions.members import promote
from simulation.actions.partitions import can_serve_without, isolate
from simulation.actions.registry import action, skip_unless
from simulation.contest import OFFER_SECONDS, Claim, Contest, Program, RacingProgram
from simulation.rules import eventually, require
from simulation.timeouts import timeouts
from simulation.world.network import network

_WORKERS, _JOBS_OF_EACH, _JOB_SECONDS = 4, 4, 0.01
# A waiter may see so many jobs of the others. One that races has only the open offers.
_JOBS_IN_QUEUE_MAX, _JOBS_MAX = _WORKERS + 1, 600
# In this time a client gives up a silent connection, and ends its longest backoff.
_RECONNECT_SECONDS = 12
# Only the connection of the WAIT has followed the leader. That of the acquire has been idle, so it
# first needs these messages: a refusal, and the dials, hellos and logins that find the leader.
_LEADER_SEARCH_MESSAGES = 20


@action(weight=1, needs_running_node=True, needs_writes=True)
async def pass_lock_on(site, node):
    """The oldest waiters of two locks leave or freeze, and their holders end in each way."""
    async with _healthy_period(site, node) as start:
        contests = [Contest(site, f"contest/{next(site.numbers)}") for _ in range(2)]
        await _line_up(contests, start())
        # These keep their connections, and must cost the others no time.
        await _line_up(contests, start(), wait=0.5)
        cancelled, _ = await _line_up(contests, start())
        crashed, _ = await _line_up(contests, start())
        for _ in range(2):
            await _line_up(contests, start())
        frozen = [(await _line_up(contests, start()))[0] for _ in range(5)]
        for _ in range(4):
            await _line_up(contests, start())
        cancelled.task.cancel()
        await crashed.crash()
        await asyncio.sleep(0.5)
        for end in (Claim.release, Claim.release):
            for contest in contests:
                await contest.pass_on(end)
        for claim in frozen:
            await claim.freeze()
        for end in (Claim.release, Claim.crash, Claim.release, Claim.freeze):
            for contest in contests:
                await contest.pass_on(end)
        for claim in frozen:
            claim.program.process.thaw()
        await _line_up(contests, start(RacingProgram))
        await _drain(contests)


@action(weight=1, needs_cluster=True, needs_running_node=True, needs_writes=True)
async def pass_lock_on_after_fault(site, node):
    """The waiters have begun before a fault of the node. One of them is frozen after it."""
    async with _healthy_period(site, site.leader) as start:
        skip_unless(can_serve_without(site, node) and all(map(site.is_preferred, site.voters)))
        contests = [Contest(site, f"contest/{next(site.numbers)}")]
        for _ in range(6):
            # Some wait at a node that need not lead, and go on only if it serves after the fault.
            await _line_up(contests, start(node=site.draw.choice((None, *site.nodes_for_writes))))
        await site.draw.choice((crash, freeze, isolate, promote))(site, node)
        await asyncio.sleep(timeouts.extend(_RECONNECT_SECONDS, elections=2))
        await eventually(site.find_leader)
        for claim in contests[0].live_waiters[:1]:
            await claim.freeze()
        await _drain(contests, _LEADER_SEARCH_MESSAGES * network.latency_seconds)


@action(weight=1, needs_writes=True)
async def take_lock_in_loops(site, _node):
    """Workers at the leader ask again as soon as they have released the lock."""
    async with _healthy_period(site, site.leader) as start:
        await _contend(site, start(), [start() for _ in range(_WORKERS)])


@action(weight=1, needs_cluster=True, needs_writes=True)
async def take_lock_in_loops_at_all_nodes(site, _node):
    """A waiter at a follower hears of its offer later, and its acquire takes longer."""
    skip_unless(site.flags["follower-mode"] == "serve")
    async with _healthy_period(site, site.leader) as start:
        nodes = cycle(site.draw.sample(site.ready, len(site.ready)))
        await _check_order(site, [start(node=next(nodes)) for _ in range(6)])
        await _contend(site, start(), [start(node=next(nodes)) for _ in range(_WORKERS)])


@action(weight=1, needs_writes=True)
async def take_lock_in_loops_with_racing_client(site, _node):
    async with _healthy_period(site, site.leader) as start:
        workers = [start(RacingProgram), *(start() for _ in range(_WORKERS - 1))]
        await _contend(site, start(), workers, _JOBS_MAX)


async def _check_order(site, programs):
    """The first holder asks again while the lock is free, during the offer to a frozen waiter."""
    contest = Contest(site, f"contest/{next(site.numbers)}")
    first, frozen, *claims = [(await _line_up([contest], each))[0] for each in programs]
    await frozen.freeze()
    await first.release()
    claims.append(contest.claim(first.program))
    await asyncio.sleep(OFFER_SECONDS)
    for number, claim in enumerate(claims):
        await _let_requests_arrive()
        rule = "waiters get a lock in the order of their arrival"
        require(contest.holders == [claim], rule, "waiter", number, "at", claim.program.node)
        await claim.release()


async def _contend(site, first_holder, workers, jobs_max=_JOBS_IN_QUEUE_MAX):
    """Let the workers loop until each has had some jobs."""
    key = f"contest/{next(site.numbers)}"
    # For each worker, how many jobs of the others it has seen before each of its own, and since.
    waits = {worker: [0] for worker in workers}
    (claim,) = await _line_up([Contest(site, key)], first_holder)
    working = [each.process.run(_work(each, key, waits, jobs_max)) for each in workers]
    await _let_requests_arrive()
    await asyncio.gather(claim.release(), *working)


async def _work(program, key, waits, jobs_max):
    while min(map(len, waits.values())) <= _JOBS_OF_EACH:
        async with program.lock(key, None):
            waits[program].append(0)
            for other in (each for each in waits if each is not program):
                waits[other][-1] += 1
                details = type(other).__name__, "at", other.node, "has waited for", waits[other]
                rule = "no live waiter is passed over without bound"
                require(waits[other][-1] <= jobs_max, rule, *details)
            await asyncio.sleep(_JOB_SECONDS)


@asynccontextmanager
async def _healthy_period(site, node):
    """Yield a function that starts a program at the node, or at the leader if only that writes."""

    def start(kind=Program, **options):
        hosts = [each for each in site.workload.hosts if each.name != "balanced"]
        program = kind(site.draw.choice(hosts), **{"node": node} | options)
        programs.callback(program.process.kill)
        return program

    async with site.workload.paused():
        await invariants.check(site)
        skip_unless(site.accepts_writes and site.ready == site.running and site.victim is None)
        # The time limits allow for no handover.
        skip_unless(site.is_preferred(site.leader))
        node = node if node in site.nodes_for_writes else site.leader
        with ExitStack() as programs:
            yield start


async def _line_up(contests, program, wait=None):
    """Return the claims of a program, which are then the youngest in their queues."""
    claims = []
    for contest in contests:
        claims.append(contest.claim(program, wait))
        await _let_requests_arrive()
    return claims


async def _let_requests_arrive():
    """Enough for two logins, an acquire and a WAIT."""
    await asyncio.sleep(0.02 + 30 * network.latency_seconds)


async def _drain(contests, extra_seconds=0):
    while waiting := [each for each in contests if each.live_waiters]:
        for contest in waiting:
            await contest.pass_on(extra_seconds=extra_seconds)
