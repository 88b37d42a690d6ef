"""How clients get a connection: past nodes that hang, without a leader, with an old password."""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
import time
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from itertools import count, pairwise
from math import inf

import pytest
from click.testing import CliRunner

from support.balancer import Balancer
from support.client_kinds import call, following, kinds, opened
from vaylix_client import ConnectError, NotSentError, OutcomeUnknownError, Pool, blocking
from vaylix_client._base.settings import resolve
from vaylix_client._connection.findings import ElectionTimeouts
from vaylix_client._connection.route import Route
from vaylix_client._connection.search import TURNED_AWAY_MAX, Attempt, Search
from vaylix_client._connection.wire import dial_error
from vaylix_client.errors import AuthenticationError, ServerError
from vaylix_client.shell._main import main
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import Auth

CLUSTER = "vaylix://n1,n2,n3"
REFUSAL = AuthenticationError("SRV-008", "Authentication Failed", "wrong password")


class Simulation:
    """Runs searches on a clock of its own."""

    def __init__(self, url, **options):
        self.route = Route(resolve(url, options))
        self.now = 1000.0
        self.attempts = []
        self.left_address = None

    def search(self, fail, *, node_seconds=inf, seconds=inf, is_background=False):
        """Return the error of a search; `fail` gives that of an attempt, `None` at a follower."""
        search = Search(
            self.route,
            ("user", "password"),
            lambda: node_seconds,
            self.now + seconds,
            now=lambda: self.now,
            random=lambda: 0.5,
        )
        try:
            for step in search.steps(self.left_address, is_background=is_background):
                if not isinstance(step, Attempt):
                    self.now += step.seconds
                    continue
                self.attempts.append((self.now, step))
                if (error := fail(step)) is not None:
                    search.on_failure(error)
        except (ConnectError, ServerError) as error:
            return error
        return search.failure

    def hang(self, attempt):
        self.now += attempt.hello_seconds
        error = dial_error(TimeoutError(), attempt.limited)
        error.__cause__ = TimeoutError()
        return error

    @property
    def waits(self):
        return [round(attempt.hello_seconds, 2) for _, attempt in self.attempts]


@pytest.mark.parametrize(
    ("url", "limits", "waits"),
    [
        ("vaylix://balancer", {}, [1.25, 2.5, 6.25]),
        ("vaylix://balancer", {"node_seconds": 3}, [1.25, 2.5, 3, 3, 0.25]),
        ("vaylix://balancer", {"seconds": 2}, [0.5, 1.5]),
        ("vaylix+unix:///server.sock", {}, [10]),
        (CLUSTER, {"seconds": 9}, [3, 3, 3]),
    ],
)
def test_each_attempt_gets_a_part_of_the_time(url, limits, waits):
    simulation = Simulation(url)
    assert "not connected within" in str(simulation.search(simulation.hang, **limits))
    assert simulation.waits == waits


def test_a_timer_that_fires_early_causes_no_further_attempt():
    def hang_a_little_less(attempt):
        simulation.now -= 0.0005
        return simulation.hang(attempt)

    simulation = Simulation("vaylix://db", connect_timeout_seconds=0.2)
    simulation.search(hang_a_little_less)
    assert simulation.waits == [0.2]


def test_an_attempt_in_the_last_moment_does_not_decide_the_error():
    def hang_at_the_end(attempt):
        return simulation.hang(attempt) if simulation.now > 1000.6 else None

    simulation = Simulation(CLUSTER, connect_timeout_seconds=1)
    assert "leads the cluster" in str(simulation.search(hang_at_the_end))
    assert simulation.waits[-1] < 0.5


def test_the_search_for_a_leader_is_quick_during_an_election_and_then_backs_off():
    simulation = Simulation(CLUSTER)
    for _ in range(3):
        simulation.search(lambda _: None)
    times = [at - 1000 for at, attempt in simulation.attempts if attempt.node.host == "n1"]
    assert max(b - a for a, b in pairwise(times) if a < 1) <= 0.05
    assert max(b - a for a, b in pairwise(times)) <= 1
    assert len([at for at in times if at >= 10]) <= 30, "also the next search has backed off"


def test_a_background_task_learns_after_one_round_that_the_leader_is_full():
    full = ServerError("SRV-003", "Connection Limit", "no slot")
    simulation = Simulation(CLUSTER)
    fail = lambda attempt: full if attempt.node.host == "n2" else None  # noqa: E731
    assert simulation.search(fail, is_background=True) is full
    assert len(simulation.attempts) == 3


@pytest.mark.parametrize("url", ["vaylix://db", CLUSTER])
@pytest.mark.parametrize(
    ("is_background", "times"), [(True, [0]), (False, [0, 1, 121, 241, 361, 481])]
)
def test_a_refused_login_is_repeated_too_rarely_for_a_lockout(url, is_background, times):
    simulation = Simulation(url)
    for _ in range(600):
        error = simulation.search(lambda _: REFUSAL, is_background=is_background)
        assert isinstance(error, AuthenticationError)
        simulation.now += 1
    assert [at - 1000 for at, _ in simulation.attempts] == times


@asynccontextmanager
async def hung_and_healthy():
    """Yield the port of a node that accepts connections and never answers, and a server."""
    with socket.create_server(("127.0.0.1", 0)) as hung:
        async with ToyServer() as server:
            yield hung.getsockname()[1], server


@kinds
async def test_a_hung_node_behind_a_balancer_does_not_take_all_the_time(kind):
    async with hung_and_healthy() as (hung, server):
        with closing(Balancer({"hung": hung, "healthy": server.port})) as balancer:
            async with opened(kind, f"vaylix://127.0.0.1:{balancer.address[1]}") as client:
                assert await call(client.ping) == "PONG"


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
def test_a_hung_node_at_the_first_address_of_a_name_is_passed_over(kind, monkeypatch):
    async def ping():
        async with hung_and_healthy() as (hung, server):
            found = [
                (socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port))
                for port in (hung, server.port)
            ]
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
            async with opened(kind, "vaylix://localhost") as client:
                return await call(client.ping)

    # Not under uvloop, which looks names up in C.
    assert asyncio.run(ping()) == "PONG"


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_slow_login_is_not_repeated(kind):
    async def release_after_the_time_for_the_hello():
        await server.arrival()
        await asyncio.sleep(1.4)
        server.release()

    async with ToyServer() as server:
        server.faults[Auth] = Fault.HOLD
        releasing = asyncio.create_task(release_after_the_time_for_the_hello())
        async with opened(kind, server.url):
            await releasing
        assert logins(server) == 1


def logins(server):
    return sum(isinstance(each, Auth) for each in server.received)


async def change_password(server):
    server.credentials = ("vaylix", "changed")
    server.disconnect()
    await server.departure()


async def refused(client):
    """Return the error of the first call that needs a new connection."""
    while True:
        try:
            await call(client.ping)
        except AuthenticationError as error:
            return error
        except (ConnectError, OutcomeUnknownError, NotSentError):
            continue


@kinds
async def test_calls_with_an_old_password_do_not_lock_the_user_out(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.ping)
        await change_password(server)
        errors = [await refused(client) for _ in range(10)]
        with pytest.raises(AuthenticationError):
            await following(client.watch("k"))
        assert logins(server) == 1 + 2
        assert "not tried again" in str(errors[-1])


@kinds
async def test_a_password_that_is_valid_again_is_accepted_later(kind, monkeypatch):
    monkeypatch.setattr("vaylix_client._base.logins.REPEAT_SECONDS", 0)
    async with ToyServer() as server, opened(kind, server.url) as client:
        await change_password(server)
        for _ in range(3):
            await refused(client)
        server.credentials = ("vaylix", "vaylix")
        assert await call(client.ping) == "PONG"


async def test_a_pool_lends_an_open_connection_before_one_that_was_refused():
    async with ToyServer() as server, Pool(server.url) as pool:
        await pool.ping()
        server.credentials = ("vaylix", "changed")
        first = pool.acquire()
        await first.__aenter__()
        async with pool.acquire() as second:
            await first.__aexit__(None, None, None)
            await refused(second)
        assert await pool.ping() == "PONG"


def test_a_blocking_pool_lends_an_open_connection_before_one_that_was_refused():
    with toy_server_thread() as server, blocking.Pool(server.url) as pool:
        pool.ping()
        server.credentials = ("vaylix", "changed")
        with ExitStack() as first:
            first.enter_context(pool.acquire())
            with pool.acquire() as second, pytest.raises(AuthenticationError):  # noqa: PT012
                first.close()
                second.ping()
        assert pool.ping() == "PONG"


@pytest.mark.parametrize("url", ["vaylix://short", "vaylix://s1,s2,s3"])
def test_the_wait_for_a_hello_follows_the_election_timeout(url):
    simulation = Simulation(url)
    simulation.route.findings.timeouts = ElectionTimeouts(0.3, 0.6)
    simulation.search(simulation.hang)
    assert simulation.waits[:8] == [0.15, 0.15, 0.3, 0.3, 0.6, 0.6, 1.2, 1.2]


def test_the_successor_of_a_silent_leader_gets_its_whole_share_for_the_hello():
    simulation = Simulation("vaylix://old,new,other", connect_timeout_seconds=9)
    simulation.route.findings.timeouts = ElectionTimeouts(0.3, 0.6)
    simulation.left_address = "old:9173"
    old = simulation.route.findings.of("old:9173")
    old.successor = "new:9173"
    simulation.search(simulation.hang)
    assert simulation.waits[:4] == [3, 0.15, 0.3, 0.3]


@pytest.mark.parametrize(("seconds", "dials"), [(0.001, TURNED_AWAY_MAX), (1, 1)])
def test_a_server_that_is_down_is_reported_without_a_pause(seconds, dials):
    def refuse(attempt):
        simulation.now += seconds
        cause = ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        error = dial_error(cause, attempt.limited)
        error.__cause__ = cause
        return error

    simulation = Simulation("vaylix://down")
    assert "refused" in str(simulation.search(refuse))
    assert len(simulation.attempts) == dials
    assert simulation.now == pytest.approx(1000 + dials * seconds)


@asynccontextmanager
async def turning_away(server, how):
    """Yield the URL of a balancer whose first three connections reach a dead node."""

    async def copy(reader, writer):
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)

    async def serve(reader, writer):
        if next(turns) >= 3:
            node_reader, node_writer = await asyncio.open_connection("127.0.0.1", server.port)
            await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))
            return
        await reader.read(65_536)
        if how == "reset":
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.close()

    turns = count()
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as balancer:
        yield f"vaylix://127.0.0.1:{balancer.sockets[0].getsockname()[1]}"


@kinds
@pytest.mark.parametrize("how", ["reset", "closed"])
async def test_a_connection_that_ends_before_the_hello_is_dialed_again(kind, how):
    async with ToyServer() as server, turning_away(server, how) as url, opened(kind, url) as client:
        assert await call(client.ping) == "PONG"


async def test_a_connection_that_ends_before_its_dial_goes_on_is_dialed_again(monkeypatch):
    loop = asyncio.get_running_loop()
    connect, numbers = loop.create_connection, count()

    async def connect_and_lose_the_first(*arguments, **options):
        transport, protocol = await connect(*arguments, **options)
        if next(numbers) == 0:
            transport.abort()
            await asyncio.sleep(0)
        return transport, protocol

    monkeypatch.setattr(loop, "create_connection", connect_and_lose_the_first)
    async with ToyServer() as server, opened("asyncio", server.url) as client:
        assert await client.ping() == "PONG"


async def test_a_blocking_client_whose_clock_lags_passes_over_a_hung_node(monkeypatch):
    real, began = time.monotonic, time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: began + 0.9 * (real() - began))
    async with hung_and_healthy() as (hung, server):
        with closing(Balancer({"hung": hung, "healthy": server.port})) as balancer:
            async with opened("blocking", f"vaylix://127.0.0.1:{balancer.address[1]}") as client:
                assert await call(client.ping) == "PONG"


async def shell(url, *words):
    flags = ["--url", url, *words]
    return await asyncio.to_thread(CliRunner().invoke, main, flags)


async def test_the_shell_dials_again_after_a_connection_that_ends_before_the_hello():
    async with ToyServer() as server, turning_away(server, "closed") as url:
        assert (await shell(url, "incr", "n")).stdout == "1\n"


async def test_the_shell_passes_over_a_hung_node_behind_a_balancer():
    async with hung_and_healthy() as (hung, server):
        with closing(Balancer({"hung": hung, "healthy": server.port})) as balancer:
            assert (await shell(f"127.0.0.1:{balancer.address[1]}", "incr", "n")).stdout == "1\n"


def test_the_shell_tries_each_host_briefly_before_it_waits_for_a_silent_one():
    simulation = Simulation(CLUSTER)
    search = Search(
        simulation.route, None, lambda: inf, inf, now=lambda: simulation.now, random=lambda: 0.5
    )
    attempts = []
    for attempt in search.attempts_at_any_node():
        attempts.append((attempt.node.host, attempt.hello_seconds))
        is_down = attempt.node.host == "n2"
        refusal = dial_error(ConnectionRefusedError(), attempt.limited)
        search.on_failure(refusal if is_down else simulation.hang(attempt))
    assert attempts == [("n1", 1.25), ("n2", 1.25), ("n3", 1.25), ("n1", 3.75), ("n3", 3.75)]
