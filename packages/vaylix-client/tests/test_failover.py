"""Several hosts in a URL: leaders that stop answering, and leaders that the URL does not name."""

from __future__ import annotations

import asyncio
import inspect
import ssl
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trustme

from support.tls_closes import single_tls_closes  # noqa: F401
from vaylix_client import ConnectError, OutcomeUnknownError, Pool, blocking, connect
from vaylix_client._connection import leader_watch
from vaylix_client.leader import find_leader
from vaylix_client.testing import Fault, ToyServer
from vaylix_protocol import Auth, Entries, ErrorReply, Health, Set

kinds = pytest.mark.parametrize("kind", ["asyncio", "blocking"])


@pytest.fixture(autouse=True)
def _waits(monkeypatch):
    # Until `freeze`, so that a slow machine makes no client ask other nodes.
    monkeypatch.setattr(leader_watch, "UNANSWERED_SECONDS", 60)
    monkeypatch.setattr(leader_watch, "PAUSE_SECONDS_MIN", 0.01)


def freeze(server):
    server.faults[Set] = Fault.HOLD
    leader_watch.UNANSWERED_SECONDS = 0.01


def address(server):
    return f"127.0.0.1:{server.port}"


def url(*servers):
    return "vaylix://" + ",".join(map(address, servers))


def elect(leader, among, term, *, is_old=False):
    for server in among:
        fields = {"role": "leader" if server is leader else "follower"}
        if not is_old:
            fields |= {"current_term": str(term), "leader_advertise_addr": address(leader)}
        pairs = tuple((name.encode(), value.encode()) for name, value in fields.items())
        server.replies = {Health: Entries(pairs)}
        if server is not leader:
            message = f"refused; the leader is x at {address(leader)}"
            server.replies[Set] = ErrorReply("SRV-037", "Follower Write Rejected", message)


@asynccontextmanager
async def cluster(contexts=(None, None, None), **options):
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(ToyServer(tls=tls)) for tls in contexts]
        elect(nodes[0], nodes, 1, **options)
        yield nodes


async def call(function, *arguments, **options):
    """Call a method of either kind of client."""
    result = await asyncio.to_thread(function, *arguments, **options)
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def connected(kind, where, **options):
    client = await call(connect if kind == "asyncio" else blocking.connect, where, **options)
    try:
        yield client
    finally:
        await call(client.close)


async def two_of_a_pool(kind, where, stack):
    """Return two clients that were connected one after the other."""
    if kind == "asyncio":
        pool = await stack.enter_async_context(Pool(where))
        clients = [await stack.enter_async_context(pool.acquire()) for _ in "12"]
    else:
        pool = stack.enter_context(blocking.Pool(where))
        clients = [await asyncio.to_thread(stack.enter_context, pool.acquire()) for _ in "12"]
    for client in clients:
        await call(client.ping)
    return clients


async def asked(server, times):
    """Wait until the server has got that many more logins and HEALTH requests."""
    await server.arrival(len(server.received) + 2 * times)


@kinds
@pytest.mark.parametrize("is_old", [False, True], ids=["terms", "older servers"])
async def test_an_unresponsive_leader_is_left_once_another_leads(kind, is_old):
    async with cluster(is_old=is_old) as (a, b, c), connected(kind, url(a, b, c)) as client:
        freeze(a)
        write = asyncio.create_task(call(client.set, "k", "first"))
        await asked(c, 2)
        assert not write.done()
        elect(c, (b, c), 2, is_old=is_old)
        with pytest.raises(OutcomeUnknownError, match="another one leads"):
            await write
        await call(client.set, "k", "second")
        assert [each.value for each in c.received if isinstance(each, Set)] == [b"second"]


@kinds
@pytest.mark.parametrize("other", ["follower", "the same node", "deposed leader", "standalone"])
async def test_a_slow_call_is_no_failure(kind, other):
    async with cluster() as (a, b, c), connected(kind, url(a, b, c)) as client:
        if other == "the same node":
            elect(a, (a,), 2)
            b.replies = a.replies
        elif other == "deposed leader":
            elect(b, (b,), 0)
        elif other == "standalone":
            b.replies.clear()
        freeze(a)
        write = asyncio.create_task(call(client.set, "k", "v"))
        await asked(b, 3)
        a.release()
        await write
        assert a.connection_count == 1


@kinds
async def test_a_password_that_other_nodes_refuse_is_tried_once(kind):
    async with cluster() as (a, b, c), connected(kind, url(a, b, c)) as client:
        b.credentials = c.credentials = ("vaylix", "changed")
        freeze(a)
        write = asyncio.create_task(call(client.set, "k", "v"))
        await b.arrival()
        await asyncio.sleep(0.1)  # The time of three more rounds.
        a.release()
        await write
        assert [type(each) for each in b.received + c.received] == [Auth]


@kinds
async def test_the_idle_connections_of_a_pool_leave_with_the_one_that_found_out(kind):
    async with cluster() as (a, b, c), AsyncExitStack() as stack:
        first, second = await two_of_a_pool(kind, url(a, b, c), stack)
        freeze(a)
        elect(b, (b, c), 2)
        with pytest.raises(OutcomeUnknownError):
            await call(first.set, "k", "first")
        await call(second.set, "k", "second")
        assert await call(first.get, "k") == b"second"


@kinds
async def test_a_leader_outside_the_url_is_found_and_followed(kind):
    async with cluster((None,) * 4) as nodes, connected(kind, url(*nodes[1:3])) as client:
        await call(client.set, "k", "first")
        elect(nodes[3], nodes, 2)
        await call(client.set, "k", "second")
        assert Set(b"k", b"first") in nodes[0].received
        assert await call(client.get, "k") == b"second"
        assert Set(b"k", b"second") in nodes[3].received


@kinds
async def test_a_leader_outside_the_url_needs_a_certificate_for_its_name(kind):
    authority, trusting = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trusting)
    contexts = [ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) for _ in range(4)]
    for context, name in zip(contexts, ["other.example", *["127.0.0.1"] * 3], strict=True):
        authority.issue_cert(name).configure_cert(context)
    async with cluster(contexts) as (impostor, b, c, d):
        with pytest.raises(ConnectError):
            async with connected(kind, url(b, c), ssl=trusting, connect_timeout_seconds=0.3):
                pass
        assert impostor.received == []
        elect(d, (b, c, d), 2)
        async with connected(kind, url(b, c), ssl=trusting) as client:
            await call(client.set, "k", "v")
        assert Set(b"k", b"v") in d.received


@kinds
@pytest.mark.usefixtures("single_tls_closes")
async def test_a_tls_client_follows_a_failover(kind):
    authority, trusting = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trusting)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    async with (
        cluster([context] * 3) as (a, b, c),
        connected(kind, url(a, b, c), ssl=trusting, retry_reads=1) as client,
    ):
        await call(client.set, "k", "first")
        await a.stop()
        elect(c, (b, c), 2)
        # A read is repeated if it still goes to the lost connection.
        assert await call(client.get, "k") is None
        await call(client.set, "k", "second")
        assert Set(b"k", b"second") in c.received


@kinds
async def test_a_standalone_server_at_the_address_of_the_leader_gets_no_write(kind):
    """The address may mean another machine here, as a loopback address behind a tunnel does."""
    async with cluster() as (standalone, b, c):
        standalone.replies.clear()
        with pytest.raises(ConnectError):
            async with connected(kind, url(b, c), connect_timeout_seconds=0.3):
                pass


@kinds
async def test_the_connections_of_a_pool_go_straight_to_the_known_leader(kind):
    async with cluster() as (a, b, c), AsyncExitStack() as stack:
        first, second = await two_of_a_pool(kind, url(a, b, c), stack)
        assert b.received == c.received == []
        freeze(a)
        elect(c, (b, c), 2)
        with pytest.raises(OutcomeUnknownError):
            await call(first.set, "k", "first")
        leader_watch.UNANSWERED_SECONDS = 60
        await call(first.ping)
        before = len(a.received)
        await call(second.ping)
        assert len(a.received) == before


@kinds
async def test_other_nodes_are_asked_with_the_latest_login(kind):
    async with cluster() as (a, b, c), connected(kind, url(a, b, c)) as client:
        a.credentials = b.credentials = c.credentials = ("vaylix", "changed")
        await call(client.auth, "vaylix", "changed")
        freeze(a)
        elect(b, (b, c), 2)
        with pytest.raises(OutcomeUnknownError, match="another one leads"):
            await call(client.set, "k", "v")


async def test_the_leader_is_found_through_one_follower():
    async with cluster() as (a, b, _):
        assert await find_leader(url(b)) == ("127.0.0.1", a.port)


@kinds
async def test_only_the_first_client_of_a_process_searches_for_the_new_leader(kind):
    async with cluster() as (a, b, c), AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connected(kind, url(a, b, c))) for _ in "123"]
        elect(c, (a, b, c), 2)
        a.replies[Set] = ErrorReply("SRV-037", "Follower Write Rejected", "refused")
        for client in clients:
            await call(client.set, "k", "v")
        assert sum(isinstance(each, Set) for each in c.received) == 3
        assert sum(isinstance(each, Auth) for each in b.received) == 1
