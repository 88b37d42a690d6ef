"""A URL of several hosts, of which some are standalone servers."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.client_kinds import call, following, kinds, opened
from support.local_cluster import LocalCluster, LocalNode, stop_all
from vaylix_client.contexts import Contexts
from vaylix_client.errors import ConfigurationError
from vaylix_client.leader import find_leader
from vaylix_client.shell import main
from vaylix_server import Settings
from vaylix_server.testing import MemoryEngine, free_ports
from vaylix_tui.settings import resolve
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

SECRET = "Meadow-House-42"
REFUSAL = "is a standalone server, which shares no keys"


@asynccontextmanager
async def servers(tmp_path):
    """Yield a function that starts a standalone server."""
    nodes = []

    async def start(*plugins, **settings):
        (port,) = free_ports(1)
        settings = {"port": port, "data_dir": tmp_path / str(port), "password": SECRET} | settings
        nodes.append(LocalNode(Settings(**settings), list(plugins)))
        await nodes[-1].start()
        return nodes[-1]

    try:
        yield start
    finally:
        await stop_all(nodes)


def address(node):
    return f"127.0.0.1:{node.settings.port}"


def url_of(*hosts):
    return f"vaylix://vaylix:{SECRET}@{','.join(hosts)}"


async def shell(url, *words, script=""):
    return await asyncio.to_thread(CliRunner().invoke, main, ["--url", url, *words], script)


async def write(kind, url):
    async with opened(kind, url) as client:
        await call(client.set, "a", "1")


async def keys_at(node):
    async with opened("asyncio", url_of(address(node))) as client:
        return await client.dbsize()


@kinds
async def test_two_servers_are_refused_also_while_one_is_down(tmp_path, kind):
    async with servers(tmp_path) as start:
        first, second = await start(), await start()
        url = url_of(address(first), address(second))
        with pytest.raises(ConfigurationError, match=REFUSAL) as caught:
            await write(kind, url)
        assert not caught.value.retryable
        await first.stop()
        with pytest.raises(ConfigurationError, match=f"{address(second)} {REFUSAL}"):
            await write(kind, url)
        assert await keys_at(second) == 0


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_client_that_logs_in_later_refuses_them_too(tmp_path, kind):
    async with servers(tmp_path) as start:
        url = url_of(address(await start()), address(await start()))
        async with opened(kind, url, authenticate=False) as client:
            await call(client.auth, "vaylix", SECRET)
            with pytest.raises(ConfigurationError, match=REFUSAL):
                await call(client.set, "a", "1")


@kinds
@pytest.mark.parametrize("other", ["127.0.0.1", "localhost"])
async def test_names_of_one_server_work_through_its_restart(tmp_path, kind, other):
    async with servers(tmp_path) as start:
        node = await start()
        url = url_of(address(node), f"{other}:{node.settings.port}")
        async with opened(kind, url, retry_reads=3) as client:
            await call(client.set, "a", "1")
            await node.stop()
            await node.start()
            assert await call(client.get, "a") == b"1"
        assert (await shell(url, "get", "a")).stdout == "1\n"
        assert await find_leader(url_of(address(node))) == ("127.0.0.1", node.settings.port)


@kinds
async def test_servers_of_a_data_engine_take_over_but_not_one_without_it(tmp_path, kind):
    async with servers(tmp_path) as start:
        engine, shared = MemoryEngine(), {"data_engine": "in-memory", "data_engine_url": "unused"}
        first, alone, last = (
            await start(engine, **shared),
            await start(),
            await start(engine, **shared),
        )
        url = url_of(address(first), address(alone), address(last))
        async with opened(kind, url, retry_reads=3) as client:
            await call(client.set, "a", "1")
            await first.stop()
            assert await call(client.get, "a") == b"1"
            assert (await shell(url, "get", "a")).stdout == "1\n"
            await last.stop()
            with pytest.raises(ConfigurationError, match=REFUSAL):
                await call(client.get, "a")


@kinds
async def test_a_cluster_is_found_behind_a_standalone_server(tmp_path, kind):
    async with servers(tmp_path) as start:
        cluster = LocalCluster(tmp_path, 2)
        alone = await start(password=cluster.nodes[0].settings.password)
        hosts = ",".join(map(address, (alone, *cluster.nodes)))
        login = f"vaylix://vaylix:{alone.settings.password}@"

        async def use():
            async with opened(kind, login + hosts, connect_timeout_seconds=60) as client:
                await call(client.set, "a", "1")
                with closing(client.watch("a")) as watch:
                    assert (await following(watch)).value == b"1"

        try:
            # The first node waits for the other to form the cluster.
            await cluster.nodes[0].start()
            using = asyncio.create_task(use())
            await asyncio.wait([using], timeout=0.3)
            await cluster.nodes[1].start()
            await using
            assert (await shell(login + hosts, "get", "a")).stdout == "1\n"
            assert (await shell(login + address(alone), "dbsize")).stdout == "0\n"
        finally:
            await stop_all(cluster.nodes)


async def test_the_shell_refuses_commands_and_gives_reports(tmp_path):
    async with servers(tmp_path) as start:
        nodes = [await start(), await start()]
        url = url_of(*map(address, nodes))
        for line in ("set a 1", "multi", "maintenance on", "lock job -- true", "watch a", "export"):
            result = await shell(url, *line.split())
            assert (result.exit_code != 0, REFUSAL in result.output) == (True, True), line
        result = await shell(url, "--disable-auth", script=f"ping\nauth vaylix {SECRET}\nset a 1\n")
        assert REFUSAL in result.output
        assert [await keys_at(node) for node in nodes] == [0, 0]
        assert "at 2 nodes" in (await shell(url, "report", "clients")).stdout
        for line in ("health", "show locks", "report audit"):
            assert (await shell(url, *line.split())).exit_code == 0, line


async def test_the_console_shows_the_servers_and_refuses_commands(tmp_path):
    async with servers(tmp_path) as start:
        node = await start(node_id="same")
        first, second = address(node), address(await start(node_id="same"))
        async with open_console(resolve([url_of(first, second)], {}, Contexts)) as driver:
            await driver.see("no keys are shared")
            runner = driver.console.runner
            with pytest.raises(ConfigurationError, match=REFUSAL):
                await runner.run_checked(first, vtp.Clear())
            with pytest.raises(ConfigurationError, match=REFUSAL):
                await runner.run_as_one(second, [vtp.Get(b"a")])
            assert isinstance(await runner.run(second, vtp.ShowClients()), vtp.Entries)
        url = url_of(first, f"localhost:{node.settings.port}")
        async with open_console(resolve([url], {}, Contexts)) as driver:
            await driver.see("no replica takes over")
            assert await driver.console.runner.run(first, vtp.Get(b"a")) == vtp.NotFound()


async def test_a_rate_limit_does_not_hide_that_a_server_is_standalone(tmp_path):
    async with servers(tmp_path) as start:
        nodes = [await start(requests_per_second=1, request_burst=1) for _ in range(2)]
        with pytest.raises(ConfigurationError, match=REFUSAL):
            await write("asyncio", url_of(*map(address, nodes)))
