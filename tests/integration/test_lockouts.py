"""Each node has its own lockouts, so shell and console list and end them at all nodes."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from click.testing import CliRunner

from support.local_cluster import LocalCluster, until
from support.whole_engine import WholeEngine
from vaylix_client import connect
from vaylix_client.errors import AuthenticationError
from vaylix_client.shell import main
from vaylix_protocol import CreateUser, Ok, ShowLocks
from vaylix_server import Settings, compose
from vaylix_server.testing import free_ports
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium

SECRET = "Meadow-House-42"
LOGINS = {"disable_auth": False, "password": SECRET, "auth_failure_limit": 1}


def address_of(node):
    return f"127.0.0.1:{node.settings.port}"


async def lock_out(*addresses):
    for address in addresses:
        with pytest.raises(AuthenticationError):
            await connect(f"vaylix://web:wrong@{address}")


async def shell(addresses, *words):
    url = f"vaylix://vaylix:{SECRET}@{','.join(addresses)}"
    result = await asyncio.to_thread(CliRunner().invoke, main, ["--url", url, *words])
    assert result.exit_code == 0, result.output
    return result


async def test_the_shell_reaches_each_node_once_and_names_one_that_is_down(tmp_path):
    async with LocalCluster(tmp_path, **LOGINS) as cluster:
        leader, first, second = await cluster.roles()
        everywhere = [address_of(node) for node in (first, second, leader)]
        await lock_out(address_of(first), address_of(second))
        listed = await shell(everywhere, "show", "locks")
        assert listed.stdout.rpartition("=")[0] == "web from 127.0.0.1=seconds"
        assert first.name in listed.stderr
        assert (await shell(everywhere, "unlock", "user", "web")).stdout == "2\n"
        for node in cluster.nodes:
            assert node.output.getvalue().count("vaylix unlocked web") == 1
        assert (await shell(everywhere, "save")).stderr == ""

        await lock_out(address_of(first))
        await second.stop()
        partial = await shell(everywhere, "unlock", "user", "web")
        assert partial.stdout == "1\n"
        assert partial.stderr.count("not unlocked at") == 1
        assert f"warning: not unlocked at {second.name}: " in partial.stderr


async def test_with_one_node_in_the_url_the_shell_stays_there_and_names_the_others(tmp_path):
    async with LocalCluster(tmp_path, **LOGINS) as cluster:
        nodes = await cluster.roles()
        await lock_out(*map(address_of, nodes))
        for node in nodes:
            result = await shell([f"localhost:{node.settings.port}"], "unlock", "user", "web")
            assert result.stdout == "1\n"
            named = [each for each in nodes if f"at {address_of(each)}: name" in result.stderr]
            assert named == [each for each in nodes if each is not node]
            assert (await shell([address_of(node)], "show", "locks")).stdout == "\n"


async def test_a_script_asks_for_the_other_nodes_once_and_so_keeps_its_rate_limit(tmp_path):
    async with LocalCluster(tmp_path, requests_per_second=1, request_burst=20, **LOGINS) as cluster:
        # Polling HEALTH would exceed the rate limit.
        await (node := cluster.nodes[0]).wait_for_line("the data agree")
        result = await shell([address_of(node)], *["-c", "unlock user web"] * 12)
        assert result.stdout == "0\n" * 12


async def test_the_shell_reaches_the_named_servers_of_an_engine_and_warns_of_the_others(tmp_path):
    engine, ports = WholeEngine(), free_ports(2)
    sharing = {"data_engine": "in-memory", "data_engine_url": "-", "share_users": True}
    first, second = (f"127.0.0.1:{port}" for port in ports)
    async with AsyncExitStack() as servers:
        for port in ports:
            settings = Settings(data_dir=tmp_path / str(port), port=port, **sharing, **LOGINS)
            await servers.enter_async_context(compose(settings, extra_plugins=[engine]))
        async with await connect(f"vaylix://vaylix:{SECRET}@{second}") as client:

            async def lists_both():
                return (await client.show_cluster()).get("server_count") == "2"

            await until(lists_both)
        await lock_out(first)
        result = await shell([second], "unlock", "user", "web")
        assert (result.stdout, f"not unlocked at {first}: name" in result.stderr) == ("0\n", True)
        result = await shell([second, first], "unlock", "user", "web")
        assert (result.stdout, "warning" in result.stderr) == ("1\n", False)


@pytest.mark.long
async def test_the_console_shows_and_ends_the_lockout_of_another_node(tmp_path):
    async with LocalCluster(tmp_path, **LOGINS) as cluster:
        nodes = await cluster.roles()
        assert await nodes[0].ask(CreateUser("web", SECRET)) == Ok()
        await lock_out(address_of(last := cluster.nodes[-1]))
        addresses = tuple(map(address_of, cluster.nodes))
        settings = ConsoleSettings(name="here", addresses=addresses, password=SECRET)
        async with open_console(settings, size=(200, 30)) as driver:
            await driver.see("connected to 3 nodes")
            await driver.press("4")
            await driver.see(f"web from 127.0.0.1 at {last.name}")
            await driver.press("down", "u")
            await driver.see("y  confirm")
            await driver.press("y")
            await driver.see("unlock web: done")
            assert await last.fields(ShowLocks()) == {}
            await last.stop()
            await driver.see(f"lockouts unknown at {last.name}")
            driver.console.operations.run_line("unlock user web")
            await driver.see("y  confirm")
            assert "at all nodes" in driver.screen
            await driver.press("y")
            await driver.see(f"not unlocked at {last.name}")
