"""What programs do around a client: fork, interrupt calls, start several event loops."""

import asyncio
import ctypes
import gc
import inspect
import os
import random
import re
import signal
import ssl
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trustme
import uvloop

from support.client_kinds import KINDS, call, following, opened
from vaylix_client import Pool, blocking, connect
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import Get


@pytest.fixture(params=["os.fork", "C"])
def in_child(request):
    """A fork in C, as that of uWSGI, runs none of the hooks of Python."""
    return partial(run_in_child, os.fork if request.param == "os.fork" else ctypes.PyDLL(None).fork)


def wait_for_idle_threads():
    """A fork in C copies the interpreter lock as it is, so no other thread may wait for it."""

    def states():
        found = []
        for thread in sorted(Path("/proc/self/task").iterdir()):
            if thread.name != str(threading.get_native_id()):
                with suppress(OSError):
                    found += re.findall(r"State:.*|\nvoluntary.*", (thread / "status").read_text())
        return found

    while True:
        before = states()
        time.sleep(0.02)
        if states() == before and not any("running" in each for each in before):
            return


async def outside_of_tasks(function, *arguments):
    """Without the hooks of a fork, Python 3.14 would take the parent's task for a running one."""
    loop = asyncio.get_running_loop()
    result = loop.create_future()
    loop.call_soon(lambda: result.set_result(function(*arguments)))
    return await result


def run_in_child(fork, work):
    """Run `work` in a forked process and return what it returns, or its exception, as text."""
    reader, writer = os.pipe()
    wait_for_idle_threads()
    child = fork()
    if child == 0:
        try:
            result = work()
        except Exception as error:  # noqa: BLE001 - shown to the parent
            result = error
        os.write(writer, str(result).encode())
        os._exit(0)
    os.close(writer)
    with os.fdopen(reader) as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    return text


@pytest.fixture
def server():
    with toy_server_thread() as toy:
        toy.store.values |= {b"mine": b"parent", b"yours": b"child"}
        yield toy


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", [blocking.connect, blocking.Pool])
def test_a_forked_process_has_connections_of_its_own(server, in_child, kind):
    with kind(server.url, call_timeout_seconds=5) as client:
        client.ping()
        assert in_child(lambda: client.get("yours")) == "b'child'"
        assert client.get("mine") == b"parent"
        assert server.connection_count == 2, "the connection of the parent was left alone"


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", KINDS)
def test_closing_in_a_forked_process_leaves_the_connections_of_the_parent_open(in_child, kind):
    authority, trusting = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trusting)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)

    def close(client):
        asyncio.events._set_running_loop(None)
        closing = client.close()
        return asyncio.run(closing) if inspect.iscoroutine(closing) else closing

    async def fork_beside_a_watch(server):
        async with opened(kind, server.url, ssl=trusting) as client:
            await call(client.ping)
            watch = client.watch("k")
            await following(watch)
            assert await outside_of_tasks(in_child, lambda: close(client)) == "None"
            await call(client.set, "k", "v")
            assert (await following(watch)).value == b"v"
            assert server.connection_count == 2

    with toy_server_thread(ToyServer(tls=context)) as toy:
        asyncio.run(fork_beside_a_watch(toy))


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_what_threads_of_the_parent_hold_is_free_in_a_forked_process(server, in_child):
    with blocking.Pool(server.url, size_max=1, call_timeout_seconds=5) as pool:
        server.faults[Get] = Fault.HOLD
        other = threading.Thread(target=pool.get, args=["mine"])
        other.start()
        server.wait_for(server.arrival(2))
        assert in_child(pool.dbsize) == "2"
        server.on_its_loop(server.release)
        other.join()


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")
def test_an_asyncio_client_says_that_it_belongs_to_another_process(server, in_child):
    async def ask_on_both_sides():
        async with await connect(server.url) as client, Pool(server.url) as pool:
            assert await pool.get("mine") == b"parent"

            def ask(coroutine):
                # The child has a copy of this coroutine's loop, which must not be used.
                asyncio.events._set_running_loop(None)
                return asyncio.run(coroutine)

            assert "belongs to the process that connected it" in await outside_of_tasks(
                in_child, lambda: ask(client.get("yours"))
            )
            assert await outside_of_tasks(in_child, lambda: ask(pool.get("yours"))) == "b'child'"
            assert await client.get("mine") == b"parent"

    asyncio.run(ask_on_both_sides())


@pytest.mark.parametrize("loops", [asyncio, uvloop], ids=["asyncio", "uvloop"])
def test_one_event_loop_after_the_other(server, loops):
    pool = Pool(server.url, size_max=2)

    async def load():
        return sorted(await asyncio.gather(*(pool.incr("n") for _ in range(5))))

    client = None
    for number in range(3):
        with asyncio.Runner(loop_factory=loops.new_event_loop) as runner:
            assert runner.run(load()) == list(range(5 * number + 1, 5 * number + 6))
            client = client or runner.run(connect(server.url))
            assert runner.run(client.get("mine")) == b"parent"
        server.wait_for(server.departure())
    # A loop that is closed without the steps that `asyncio.run` takes.
    loop = loops.new_event_loop()
    assert loop.run_until_complete(client.get("mine")) == b"parent"
    assert not client.is_closed
    loop.run_until_complete(client.close())
    loop.close()


class JobTimeoutError(Exception):
    """As job runners define theirs."""


@pytest.mark.medium
@pytest.mark.usefixtures("collector_off")
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
@pytest.mark.parametrize("limit", [JobTimeoutError, TimeoutError, KeyboardInterrupt])
@pytest.mark.parametrize("kind", [blocking.connect, blocking.Pool])
def test_a_call_can_be_interrupted_anywhere(server, kind, limit):
    raised, kept = [], []

    def end_the_job(number, frame):
        raised.append(number)
        raise limit("over")

    # Python 3.13.0 lets an interrupt at the end of a loop escape a `try` in the same function.
    def write_until_interrupted(client, number):
        signal.setitimer(signal.ITIMER_REAL, chance.uniform(1e-5, 1e-3))
        while len(raised) == number:
            client.set("n", str(number))

    before = signal.signal(signal.SIGALRM, end_the_job)
    chance = random.Random(1)
    options = {"size_max": 1} if kind is blocking.Pool else {}
    try:
        with kind(server.url, call_timeout_seconds=5, **options) as client:
            for number in range(300):
                try:
                    write_until_interrupted(client, number)
                except limit as error:
                    kept.append(error)
                assert len(kept) == number + 1, "the interrupt was lost"
                assert client.get("mine") == b"parent"
    finally:
        signal.signal(signal.SIGALRM, before)
    # An interrupt between two steps can leave a socket to the garbage collector.
    kept.clear()
    gc.collect()


@pytest.mark.medium
@pytest.mark.usefixtures("interruptible")
@pytest.mark.parametrize("kind", ["client", "pool"])
def test_ctrl_c_ends_one_asyncio_call_and_the_next_works(server, kind):
    """Under asyncio an interrupt is a cancellation, which can come at any step of a call."""
    chance = random.Random(1)

    async def open_client():
        options = {"call_timeout_seconds": 5}
        if kind == "pool":
            return Pool(server.url, size_max=1, **options)
        return await connect(server.url, **options)

    async def write_until_interrupted(client):
        loop = asyncio.get_running_loop()
        loop.call_later(chance.uniform(0, 2e-3), signal.raise_signal, signal.SIGINT)
        while True:
            async with client.transaction() as transaction:
                transaction.set("n", "1")
            await client.incr("n")

    with asyncio.Runner() as runner:
        client = runner.run(open_client())
        runner.run(client.ping())
        for _ in range(100):
            with pytest.raises(KeyboardInterrupt):
                runner.run(write_until_interrupted(client))
            assert runner.run(client.get("mine")) == b"parent"
        assert server.connection_count == 1, "a call that was given up costs no connection"
        runner.run(client.close())
