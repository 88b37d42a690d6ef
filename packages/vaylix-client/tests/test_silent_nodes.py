"""When a client asks about a node that does not answer, and when it leaves it."""

from __future__ import annotations

import asyncio
import itertools
import socket
import sys
import time
from contextlib import AsyncExitStack, closing

import pytest

from support.client_kinds import call, following, kinds, opened
from vaylix_client import OutcomeUnknownError, connect
from vaylix_client._aio.dial import dial
from vaylix_client._aio.pacing import DIALS_PER_TURN, wait_to_dial
from vaylix_client._base.send_queue import unacknowledged_bytes
from vaylix_client._base.settings import resolve
from vaylix_client._connection import leader_watch
from vaylix_client._connection.leader_watch import BalancerWatch, LeaderWatch
from vaylix_client._connection.route import NodeStatus, Route
from vaylix_client._connection.session import Backlog
from vaylix_client.testing import Fault, ToyServer
from vaylix_protocol import Entries, Health, Set, Wait

SHORT = {"election_timeout_min_ms": 300, "election_timeout_max_ms": 600}
NUMBERS = itertools.count()


def health(node, leader, term=1, **fields):
    role = "leader" if node == leader else "follower"
    fields = {"ready": "true", "role": role, "node_id": node, **fields}
    fields |= {"current_term": term, "leader_advertise_addr": leader}
    return Entries(tuple((name.encode(), str(value).encode()) for name, value in fields.items()))


class Connection:
    """Drives the watch of a connection to n1, by default the leader, on a clock of its own."""

    def __init__(self, *, is_balanced=False, timeouts=SHORT, leader="n1"):
        # Findings are shared by address, so each connection gets a cluster of its own.
        port = 1024 + next(NUMBERS)
        url = f"vaylix://one:{port}" if is_balanced else f"vaylix://n1:{port},n2:{port}"
        route, status = Route(resolve(url, {})), NodeStatus.of(health("n1", leader, **timeouts))
        self.route, self.now = route, 0.0
        self.backlog = lambda: Backlog(size_bytes=50)
        self.asked_at, self.asked_hosts = [], set()
        if is_balanced:
            self.watch = BalancerWatch(route, status, None, self._backlog)
        else:
            self.watch = LeaderWatch(route, route.nodes[0], status, None, self._backlog)

    def _backlog(self):
        return self.backlog()

    def wait(self, seconds, answer=lambda _now: health("n2", "n1")):
        """Return when the node is given up; None if it answers after `seconds`."""
        watch, end = self.watch, self.now + seconds
        watch.on_request(self.now)
        while watch.due_at < end:
            self.now = watch.due_at
            for attempt in watch.nodes_to_ask() if watch.begin_round(self.now) else ():
                self.asked_at.append(round(self.now, 3))
                self.asked_hosts.add(attempt.node.host)
                reply = answer(self.now)
                watch.on_health(attempt.node, reply, self.now)
            if watch.is_replaced:
                return self.now
            watch.on_round_end(self.now)
        self.now = end
        watch.on_input(end, is_waiting=False)
        return None


def elected_at(seconds):
    successor = health("n2", "n2", 2, silent_nodes="n1")
    return lambda now: successor if now >= seconds else health("n2", "n1")


@pytest.mark.parametrize("is_balanced", [False, True])
def test_a_silent_leader_is_left_right_after_the_election(is_balanced):
    assert 0.45 <= Connection(is_balanced=is_balanced).wait(30, elected_at(0.45)) <= 0.48


@pytest.mark.parametrize(("is_balanced", "seconds"), [(False, 2), (True, 6)])
def test_with_a_server_that_states_no_timeouts_the_waits_are_fixed(is_balanced, seconds):
    connection = Connection(is_balanced=is_balanced, timeouts={})
    assert connection.wait(30, lambda _: health("n2", "n2", 2)) == seconds


@pytest.mark.parametrize("is_balanced", [False, True])
def test_a_slow_cluster_keeps_its_connections_and_is_rarely_asked(is_balanced):
    connection = Connection(is_balanced=is_balanced)
    assert [connection.wait(0.21) for _ in range(40)] == [None] * 40
    assert connection.asked_at == [0.2, 0.41]
    assert connection.wait(5.9) is None


def test_a_node_that_is_busy_with_probes_is_asked_less_often():
    def answer_slowly(_now):
        connection.now += 0.05
        return health("n2", "n1")

    connection = Connection()
    connection.wait(0.8, answer_slowly)
    # The first answer includes the dial and the login.
    assert connection.asked_at == [0.2, 0.28, 0.53, 0.78]


def test_behind_a_balancer_a_node_is_not_left_on_its_own_report():
    itself = health("n1", "n2", 2, silent_nodes="n1")
    assert Connection(is_balanced=True).wait(5.9, lambda _: itself) is None


def test_behind_a_balancer_a_command_that_cannot_be_recovered_is_waited_for():
    connection = Connection(is_balanced=True)
    connection.backlog = lambda: Backlog(is_repeatable=False)
    assert connection.wait(600, elected_at(0)) is None


def test_the_time_for_which_a_wait_is_held_is_no_silence():
    connection = Connection()
    connection.backlog = lambda: Backlog(held_seconds=1.5)
    assert connection.wait(1.51, elected_at(0)) is None
    assert connection.wait(30, elected_at(0)) == pytest.approx(1.51 + 1.55)


def test_a_large_request_is_given_up_only_when_it_makes_no_progress():
    size, connection = 100_000, Connection(is_balanced=True)
    connection.backlog = lambda: Backlog(True, size, size - int(1000 * min(connection.now, 50)))
    assert 56 < connection.wait(600) < 60
    assert connection.asked_at[0] > 50


def test_a_large_request_at_a_node_that_is_reported_silent_is_given_up_like_a_small_one():
    connection = Connection(is_balanced=True)
    connection.backlog = lambda: Backlog(True, 1_000_000, 900_000)
    assert connection.wait(30, elected_at(0.45)) <= 0.48


def undelivered(count, *, is_repeatable=True, recovers=True):
    return Backlog(is_repeatable, size_bytes=50, undelivered_bytes=count, recovers=recovers)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_connection_that_delivers_nothing_is_replaced_once_its_node_is_ready(role):
    connection = Connection(leader="n1" if role == "leader" else "n2")
    connection.backlog = lambda: undelivered(50)
    assert 6 <= connection.wait(600) <= 6.5
    assert connection.asked_hosts == {"n1", "n2"}


def test_a_connection_that_delivers_nothing_is_kept_while_its_node_is_not_ready():
    connection = Connection()
    connection.backlog = lambda: undelivered(50)
    assert connection.wait(60, lambda _: health("n2", "n1", ready="false")) is None


@pytest.mark.parametrize(
    "backlog_at",
    [
        pytest.param(lambda _now: undelivered(0), id="delivered"),
        pytest.param(lambda _now: undelivered(49), id="partly delivered"),
        pytest.param(lambda now: undelivered(66 if now > 3 else 0), id="overhead of TLS"),
        pytest.param(lambda _now: undelivered(50, is_repeatable=False), id="administrative"),
        pytest.param(lambda _now: undelivered(50, recovers=False), id="without recovery"),
    ],
)
def test_a_request_that_has_arrived_or_cannot_be_recovered_keeps_its_connection(backlog_at):
    connection = Connection()
    connection.backlog = lambda: backlog_at(connection.now)
    assert connection.wait(60) is None
    assert connection.asked_hosts == {"n2"}


def test_the_connection_that_asks_for_its_process_also_asks_for_one_that_delivers_nothing():
    def answer(now):
        # The other connection has its rounds in between.
        assert not cut.begin_round(now)
        return health("n2", "n1")

    asker = Connection()
    route, status = asker.route, NodeStatus.of(health("n1", "n1", **SHORT))
    cut = LeaderWatch(route, route.nodes[0], status, None, lambda: undelivered(50))
    woken_at = []
    cut.wake = lambda: woken_at.append(asker.now)
    cut.on_request(0)
    assert asker.wait(8, answer) is None
    assert cut.is_replaced
    assert 6 <= woken_at[0] <= 7


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_bytes_that_the_kernel_has_accepted_are_not_delivered_yet():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        closing(socket.create_connection(server.getsockname())) as sender,
    ):
        assert unacknowledged_bytes(sender.fileno()) == 0
        sender.setblocking(False)
        accepted = sender.send(bytes(64 << 20))
        assert 0 < unacknowledged_bytes(sender.fileno()) <= accepted


async def toy_cluster(stack):
    nodes = [await stack.enter_async_context(ToyServer()) for _ in range(3)]
    elect(nodes[0], nodes, 1)
    return nodes, "vaylix://" + ",".join(f"127.0.0.1:{node.port}" for node in nodes)


def elect(leader, nodes, term):
    for node in nodes:
        names = (f"127.0.0.1:{each.port}" for each in (node, leader))
        node.replies[Health] = health(*names, term, extensions="read,wait", **SHORT)


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_other_nodes_are_asked_by_the_timeouts_of_the_cluster_on_one_connection(
    kind, monkeypatch
):
    monkeypatch.setattr(leader_watch, "UNANSWERED_SECONDS", 600)
    async with AsyncExitStack() as stack:
        (a, b, c), url = await toy_cluster(stack)
        client = await stack.enter_async_context(opened(kind, url))
        a.faults[Set] = Fault.HOLD
        write = asyncio.create_task(call(client.set, "k", "v"))
        await c.arrival(len(c.received) + 2)
        count = c.connection_count
        await c.arrival(len(c.received) + 3)
        assert c.connection_count == count
        a.release()
        await write
        await b.departure()
        await c.departure()


async def test_of_many_clients_in_one_process_one_asks_and_all_leave():
    async with AsyncExitStack() as stack:
        (a, b, c), url = await toy_cluster(stack)
        clients = [await stack.enter_async_context(await connect(url)) for _ in range(30)]
        a.faults[Set] = Fault.HOLD
        writes = asyncio.gather(*(each.set("k", "v") for each in clients), return_exceptions=True)
        await c.arrival(len(c.received) + 4)
        assert len(c.sessions) == 1
        elect(c, (b, c), 2)
        assert {type(each) for each in await writes} == {OutcomeUnknownError}
        await asyncio.gather(*(each.set("k", "v") for each in clients))
        assert sum(isinstance(each, Set) for each in c.received) == len(clients)


@kinds
async def test_short_election_timeouts_shorten_the_waits_of_a_watch(kind):
    async with AsyncExitStack() as stack:
        (a, _, _), url = await toy_cluster(stack)
        client = await stack.enter_async_context(opened(kind, url))
        watch = client.watch("k")
        await following(watch)
        state = following(watch)
        while not (waits := [each for each in a.received if isinstance(each, Wait)]):
            await a.arrival(len(a.received) + 1)
        assert waits[0].timeout_ms == 1200
        await call(client.set, "k", "v")
        await state


async def test_a_busy_event_loop_does_not_use_up_the_wait_for_a_hello():
    async def block():
        while True:
            time.sleep(0.01)  # noqa: ASYNC251
            await asyncio.sleep(0)

    async with ToyServer() as server:
        blocking = asyncio.create_task(block())
        link = await dial(resolve(server.url, {}), None, hello_seconds=0.005)
        blocking.cancel()
        assert link.is_usable
        await link.close()


@pytest.mark.parametrize(("turn_seconds", "more"), [(0, 0), (0.041, 10)])
async def test_a_few_dials_begin_in_each_turn_of_the_loop_and_more_in_a_long_one(
    turn_seconds, more, monkeypatch
):
    monkeypatch.setattr(time, "thread_time", itertools.count(0, turn_seconds).__next__)

    async def begin():
        await wait_to_dial()
        begun.append(None)

    begun, counts = [], [0]
    dials = asyncio.gather(*(begin() for _ in range(5 * DIALS_PER_TURN)))
    while not dials.done():
        await asyncio.sleep(0)
        counts.append(len(begun))
    assert max(b - a for a, b in itertools.pairwise(counts)) == DIALS_PER_TURN + more
