"""Calls of the real client whose answer is late or lost: watches, and MULTI transactions."""

import asyncio
import errno
from contextlib import asynccontextmanager, suppress
from itertools import product

import vaylix_client
from simulation import invariants, readers
from simulation.actions.partitions import can_serve_without, cut_off
from simulation.actions.registry import action, skip_unless
from simulation.applications.base import Counter, increment_together
from simulation.node import OPERATOR
from simulation.reached import State, reach
from simulation.rules import NotYetError, eventually, require
from simulation.timeouts import timeouts
from simulation.world.loop import Process
from simulation.world.network import LOCAL_LATENCY_SECONDS, Fault, network
from vaylix_client.errors import ClientError, OutcomeUnknownError

_ON_A_MEMBER = {"needs_cluster": True, "needs_running_node": True, "needs_writes": True}
# Enough for a request to cross the cluster and back, also across regions.
_REQUEST_SECONDS = 0.25
# HEALTH, and the five of a transaction that needs MULTI.
_ROUND_TRIPS_MAX = 6
_HOST = "198.51.100.4"


@action(weight=1, **_ON_A_MEMBER)
async def watch_at_outdated_node(site, node):
    """The node has a state that is new to the watch, but it misses the next write.

    A leader is frozen meanwhile, so that it does not notice the election.
    """
    async with _client_at(site, node) as (process, client):
        skip_unless(can_serve_without(site, node))
        # With another open WAIT, the node has confirmed of late that it is current.
        async with _client_at(site, node) as (other_process, other):
            other_process.run(_watch_for_ever(other))
            watch = await process.run(_begin_watch(client))
            await readers.write_next(site)
            await asyncio.sleep(_REQUEST_SECONDS)
            directions = {"is_inbound": True, "is_outbound": True}
            heal = cut_off(site, node, Fault.DROP, from_applications=False, **directions)
            if is_leader := node is site.leader:
                node.process.freeze()
            with site.ignoring(node):
                value = await readers.write_next(site)
            waiting = process.run(_require_state(watch, value))
            await asyncio.sleep(_REQUEST_SECONDS)
            if is_leader:
                node.process.thaw()
            await asyncio.sleep(_REQUEST_SECONDS)
            heal()
            await waiting
            reach(State.WATCH_AT_DEPOSED_LEADER if is_leader else State.WATCH_AT_LAGGING_FOLLOWER)


@action(weight=1, needs_running_node=True, needs_writes=True)
async def leave_reply_to_watch_unread(site, node):
    """A call times out. Its WAIT is answered while the program is blocked, and a write follows."""
    async with _client_at(site, node) as (process, client):
        watch = await process.run(_begin_watch(client))
        with suppress(TimeoutError):
            await process.run(watch.next(_REQUEST_SECONDS))
        process.freeze()
        value = asyncio.get_running_loop().create_future()

        async def call_again():
            await _require_state(watch, value.result())

        # The program makes this call before its event loop reads the socket.
        waiting = process.run(call_again())
        await readers.write_next(site)
        await asyncio.sleep(_REQUEST_SECONDS)
        value.set_result(await readers.write_next(site))
        process.thaw()
        await waiting


@action(weight=1, needs_running_node=True, needs_writes=True)
async def lose_reply_to_transaction(site, node):
    """Concurrent transactions lose their connection in each of their round trips in turn.

    One client recovers the outcomes, and one does not.
    """
    counter = Counter(f"transactions/{next(site.numbers)}")
    node = node if node in site.nodes_for_writes else site.leader
    for query, count in product(("", "?recover=false"), range(1, _ROUND_TRIPS_MAX + 1)):
        async with _client_at(site, node, query) as (process, client):
            endpoint = next((each for each in process.resources if each in network.endpoints), None)
            skip_unless(endpoint)
            running = [
                process.run(_transact(client, counter, needs_multi=n == 3)) for n in range(4)
            ]
            for _ in range(count):
                # This delivers the replies that wait, and ends before the next ones can arrive.
                await asyncio.sleep(LOCAL_LATENCY_SECONDS / 4)
                with endpoint.stalled():
                    before = counter.low
                    await asyncio.sleep(0.02 + 6 * network.latency_seconds)
                    applied_count = await _read(site, counter) - before
                    reach(State.TRANSACTIONS_IN_FLIGHT_TOGETHER, when=applied_count > 1)
            endpoint.reset(errno.ECONNRESET)
            await asyncio.gather(*running)
            await _read(site, counter)


@action(weight=1, needs_cluster=True, needs_writes=True)
async def transact_without_majority(site, _node):
    """Transactions arrive at a leader that is cut off, before and after it has stepped down."""
    counter, node = Counter(f"transactions/{next(site.numbers)}"), site.leader
    async with (
        _client_at(site, node) as recovering,
        _client_at(site, node, "?recover=false") as other,
    ):
        directions = site.draw.choice(({}, {"is_outbound": True})) | {"is_inbound": True}
        heal = cut_off(site, node, Fault.DROP, from_applications=False, **directions)
        running = []
        for _ in range(6):
            for needs_multi, (process, client) in product((False, True), (recovering, other)):
                running.append(process.run(_transact(client, counter, needs_multi=needs_multi)))
            await asyncio.sleep(timeouts.election_seconds_max / 2)
        heal()
        await asyncio.gather(*running)
    await _read(site, counter)


@asynccontextmanager
async def _client_at(site, node, query=""):
    """Yield a new process, and its client that knows only this node."""

    async def connect():
        try:
            return await vaylix_client.connect(
                "vaylix://{}:{}@".format(*OPERATOR) + node.address + query
            )
        except ClientError as error:
            raise NotYetError("a client connects", node, error) from None

    await invariants.faults_end(site)
    await eventually(site.find_leader)
    skip_unless(node in site.ready and site.victim is None)
    process = Process("program", _HOST)
    try:
        yield process, await process.run(eventually(connect))
    finally:
        process.kill()


async def _begin_watch(client):
    async def begin():
        try:
            await (watch := client.watch(readers.KEY)).next()
        except ClientError as error:
            raise NotYetError("a watch gives its first state", error) from None
        return watch

    return await eventually(begin)


async def _watch_for_ever(client):
    async for _ in await _begin_watch(client):
        pass


async def _require_state(watch, value):
    try:
        item = await watch.next(timeouts.extend(30, elections=5))
    except ClientError as error:
        require(False, "a watch outlasts each fault", error)
    require(int(item.value) == value, "a watch gives no older state", item, "not", value)


async def _transact(client, counter, *, needs_multi):
    keys = counter.key, counter.key + "/twin"
    try:
        await counter.add(increment_together(client, *keys, needs_multi=needs_multi))
    except OutcomeUnknownError:
        reach(State.TRANSACTION_OUTCOME_UNKNOWN)
    except ClientError:
        reach(State.TRANSACTION_NOT_EXECUTED)


async def _read(site, counter):
    """Return the value at the leader, which must fit the outcomes that the clients received."""

    async def value():
        leader = await site.find_leader()
        return (await leader.ask(f"read {counter.key}")).items[0].value

    return await counter.read(eventually(value))
