"""Dialing peers: lookups of names, by a resolver that the test controls, and failing links."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from vaylix_node.internal.network import links
from vaylix_node.internal.network import resolver as resolver_module
from vaylix_node.internal.network.dialer import Dialer
from vaylix_node.internal.network.peers import Peers
from vaylix_node.internal.network.resolver import Resolver
from vaylix_node.internal.network.wire import NONCE_BYTES, Hello
from vaylix_node.internal.options import Terms
from vaylix_node.internal.system.addresses import split_address


class NameServer:
    """Answers from a table; the lookup of a name that begins with `slow` waits for `release`."""

    def __init__(self) -> None:
        self.table = {}
        self.asked = Counter()
        self.release = threading.Event()

    def __call__(self, host):
        self.asked[host] += 1
        if host.startswith("slow"):
            self.release.wait()
        if host not in self.table:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return self.table[host]


@pytest.fixture
def names():
    server = NameServer()
    yield server
    server.release.set()


async def failure_of(resolver, host) -> str:
    with pytest.raises(OSError, match="DNS lookup") as caught:
        await resolver.resolve(host)
    return str(caught.value)


async def test_a_hanging_name_has_one_lookup_and_delays_no_other_name(names, monkeypatch) -> None:
    resolver, names.table["quick.test"] = Resolver(names), ("127.0.0.2",)
    with monkeypatch.context() as impatient:
        impatient.setattr(resolver_module, "LOOKUP_TIMEOUT_SECONDS", 0)
        # More names than the shared pool of a loop has threads.
        for host in [f"slow{number}.test" for number in range(40)] * 3:
            assert f"lookup of {host} takes more than" in await failure_of(resolver, host)
    assert await resolver.resolve("quick.test") == ("127.0.0.2",)
    assert await asyncio.to_thread(int) == 0
    assert set(names.asked.values()) == {1}


async def test_an_answer_after_the_timeout_serves_the_next_attempt(names, monkeypatch) -> None:
    monkeypatch.setattr(resolver_module, "LOOKUP_TIMEOUT_SECONDS", 0)
    resolver, names.table["slow.test"] = Resolver(names), ("127.0.0.2",)
    await failure_of(resolver, "slow.test")
    names.release.set()
    while True:
        try:
            assert await resolver.resolve("slow.test") == ("127.0.0.2",)
            break
        except OSError:
            await asyncio.sleep(0.001)


async def test_the_last_answer_is_used_while_lookups_fail_or_hang(names, monkeypatch) -> None:
    resolver = Resolver(names)
    names.release.set()
    with monkeypatch.context() as patient:
        patient.setattr(resolver_module, "REFRESH_TIMEOUT_SECONDS", 60)
        assert "slow.test failed: [Errno" in await failure_of(resolver, "slow.test")
        for ip in ("127.0.0.2", "127.0.0.3"):
            names.table["slow.test"] = (ip,)
            assert await resolver.resolve("slow.test") == (ip,)
        names.table.clear()
        assert await resolver.resolve("slow.test") == ("127.0.0.3",)
    names.release.clear()
    assert await resolver.resolve("slow.test") == ("127.0.0.3",)


async def test_lookups_and_remembered_answers_are_bounded(names, monkeypatch) -> None:
    monkeypatch.setattr(resolver_module, "NAMES_MAX", 2)
    resolver, names.table = Resolver(names), dict.fromkeys("abc", ("127.0.0.2",))
    for host in "abc":
        await resolver.resolve(host)
    names.table.clear()
    assert "failed" in await failure_of(resolver, "a")
    monkeypatch.setattr(resolver_module, "LOOKUP_TIMEOUT_SECONDS", 0)
    for host in ("slow1", "slow2"):
        assert "takes more than" in await failure_of(resolver, host)
    assert "2 DNS lookups are unanswered" in await failure_of(resolver, "slow3")
    assert await resolver.resolve("::1") == ("::1",)


def test_a_process_exits_while_a_lookup_hangs() -> None:
    program = """
import asyncio, threading
from vaylix_node.internal.network.resolver import Resolver

async def main():
    resolver = Resolver(lambda host: threading.Event().wait())
    asyncio.create_task(resolver.resolve("slow.test"))
    await asyncio.sleep(0)
    assert threading.active_count() == 2

asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


async def test_each_ip_address_of_a_host_is_tried(names) -> None:
    names.table["two.test"] = ("127.0.0.2", "127.0.0.1")
    dialer, accepted = Dialer(Resolver(names), lambda: None, 1000, Terms()), asyncio.Queue()
    server = await asyncio.start_server(lambda _, end: accepted.put_nowait(end), "127.0.0.1", 0)
    address = f"two.test:{server.sockets[0].getsockname()[1]}"
    async with server:
        await dialer.dial(address, asyncio.Protocol)
        end = await accepted.get()
        end.close()
        await end.wait_closed()
    with pytest.raises(ConnectionRefusedError):
        await dialer.dial(address, asyncio.Protocol)


@pytest.mark.parametrize(
    "address",
    [
        *("", "h", "h:", ":1", "[]:1", "h:0", "h:65536", "h:-1", "h:\u0661", "h:1 ", "h h:1"),
        *("a..b:1", ".a:1", "x" * 64 + ":1", "a." * 130 + "a:1", "h\0:1", "h\n:1", "\ud800:1"),
        *("vaylix://h:1", "b@h:1", "h:1,g:1", "h:1:2"),
    ],
)
async def test_a_malformed_address_is_not_looked_up(names, address) -> None:
    with pytest.raises(OSError, match="is not host:port"):
        await Dialer(Resolver(names), lambda: None, 1000, Terms()).dial(address, asyncio.Protocol)
    assert not names.asked


@pytest.mark.parametrize("host", ["10.0.0.1", "[::1]", "::1", "app_db-1", "a.b.", "b\u00fcro.test"])
def test_hosts_are_ip_addresses_or_names(host) -> None:
    assert split_address(f"{host}:9173") == (host.strip("[]"), 9173)


class Handler:
    def hello(self):
        return Hello(
            program="0.10",
            semantics_version=1,
            node_id="a",
            directory_id="d",
            cluster_name="main",
            cluster_id="g",
            wall_ms=0,
            nonce=bytes(NONCE_BYTES),
        )


@asynccontextmanager
async def failing_with(error, **options):
    """Yield the addresses that the links to `b` dial, in vain, and their warnings."""
    dialed, warnings = asyncio.Queue(), []

    async def dial(address, _make_protocol):
        dialed.put_nowait(address)
        raise error

    peers = Peers(Handler(), dial, warnings.append, **options)
    peers.set_members({"b": "old:1"})
    try:
        yield dialed, warnings
    finally:
        await peers.close()


@pytest.mark.parametrize("error", [UnicodeError("label too long"), OverflowError(), OSError("no")])
async def test_a_link_goes_on_after_any_error_and_logs_it_once(monkeypatch, error) -> None:
    monkeypatch.setattr(links, "BACKOFF_SECONDS_MIN", 0)
    async with failing_with(error, fallbacks=lambda _: ("new:1",)) as (dialed, warnings):
        assert {await dialed.get() for _ in range(20)} == {"old:1", "new:1"}
    assert [line.split()[5] for line in warnings] == ["old:1:", "new:1:"]


@pytest.mark.parametrize(
    ("error", "expected"), [(ConnectionRefusedError(), {"b"}), (TimeoutError(), set())]
)
async def test_only_a_refused_connection_shows_that_a_node_is_down(error, expected) -> None:
    down = set()
    async with failing_with(error, on_down=down.add) as (dialed, _):
        for _ in range(4):
            await dialed.get()
    assert down == expected
