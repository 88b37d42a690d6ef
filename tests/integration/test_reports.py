"""The shell and the console say who causes load, what is backed up, and who is missing."""

import asyncio
import json

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, LocalNode, stop_all, until
from vaylix_client import connect
from vaylix_client.shell import main
from vaylix_server import Settings
from vaylix_server.testing import MemoryEngine, free_ports
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.medium


def address(node):
    return f"127.0.0.1:{node.settings.port}"


async def shell(node, *words):
    arguments = ["--url", address(node), "--disable-auth", *words]
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def console_at(node):
    return open_console(ConsoleSettings(name="test", addresses=(address(node),), user=None))


async def test_reports_cover_all_nodes_and_name_one_that_is_down(tmp_path):
    (key := tmp_path / "key").write_text("ab" * 32)
    (store := tmp_path / "store").mkdir()
    settings = {"backup_url": str(store), "backup_key_file": key, "slow_command_threshold_ms": 1}
    async with LocalCluster(tmp_path, **settings) as cluster:
        leader, follower, lost = await cluster.roles()

        async def report(topic):
            return json.loads(await shell(follower, "--output", "jsonl", "report", topic))

        async def is_backed_up():
            return all([(await node.health()).get("backup_to") for node in cluster.nodes])

        await until(is_backed_up)
        await lost.stop()
        url = f"vaylix://{address(leader)}?auth=false"
        async with await connect(url, client_name="[red]billing") as client:
            await asyncio.gather(*(client.set("[b]é 1", "secret" * 99) for _ in range(1000)))
            await client.backup_to("monday.json")
            clients = await report("clients")
        busiest = clients["clients"][0]
        assert (busiest["name"], busiest["node"]) == ("[red]billing", leader.name)
        # The login of a new connection, such as those of the report, is spread over 5 s.
        assert all(row["requests_per_second"] <= row["requests"] / 5 for row in clients["clients"])
        assert {row["node"] for row in clients["clients"]} == {leader.name, follower.name}
        assert [note.split(":")[0] for note in clients["notes"]] == [lost.name]

        slow = await shell(follower, "report", "slow")
        assert "[red]billing" in slow
        assert "[b]é 1" in slow
        assert "secret" not in slow + str(await report("slow"))

        backups = await report("backups")
        assert [row["oldest_time"] <= row["newest_time"] for row in backups["backups"]] == [
            True
        ] * 2
        assert [(row["file"], row["keys"]) for row in backups["dumps"]] == [("monday.json", 1)]

        async with console_at(follower) as driver:
            await driver.see(f"{lost.name} does not answer")
            await driver.press("3")
            await driver.see("monday.json")
            assert "Restores from 20" in driver.screen
            await driver.press("0", "s", "slash", *"bill", "enter")
            await driver.see("[red]billing")
            assert "[b]é 1" in driver.screen
            assert "slow commands at 2 nodes" in driver.screen


async def test_a_user_without_admin_sees_no_clients_and_the_backups_of_one_node(tmp_path):
    password = "a-long-password-123"
    async with LocalCluster(tmp_path, disable_auth=False, password=password) as cluster:
        leader, *_ = await cluster.roles()
        setup = [vtp.CreateUser("ann", password), vtp.CreateRole("r"), vtp.GrantRole("r", "ann")]
        await leader.client.ask_all([*setup, vtp.GrantPermission("backup", "*", "r")])
        flags = ["--url", f"vaylix://ann:{password}@{address(leader)}", "report"]
        results = [
            await asyncio.to_thread(CliRunner().invoke, main, [*flags, topic])
            for topic in ("clients", "slow", "nonsense", "backups")
        ]
    assert [result.exit_code for result in results] == [4, 4, 2, 0]
    assert "NOTE: Only the servers of the URL" in results[-1].stdout


async def test_the_servers_of_a_data_engine_are_those_of_the_url(tmp_path):
    shared = {"data_engine": "in-memory", "data_engine_url": "unused", "disable_auth": True}
    first, _ = nodes = [
        LocalNode(Settings(port=port, data_dir=tmp_path / str(port), **shared), [MemoryEngine()])
        for port in free_ports(2)
    ]
    try:
        for node in nodes:
            await node.start()
        assert "only if the URL names them" in await shell(first, "report", "slow")
        both = f"vaylix://{','.join(map(address, nodes))}"
        assert "at 2 nodes" in await shell(first, "--url", both, "report", "clients")
        async with console_at(first) as driver:
            await driver.press("3")
            await driver.see("A data engine keeps the keys")
    finally:
        await stop_all(nodes)


@pytest.mark.parametrize(
    ("count", "missing", "seen_by_n2"),
    [(3, "n1", "missing"), (3, "n3", "missing"), (4, "n4", "unknown")],
)
async def test_a_new_cluster_names_the_member_it_waits_for(tmp_path, count, missing, seen_by_n2):
    cluster = LocalCluster(tmp_path, count)
    nodes = {node.name: node for node in cluster.nodes}
    late, n2 = nodes.pop(missing), nodes["n2"]

    async def is_named():
        return f"{missing} at {address(late)}" in (await n2.fields(vtp.ShowCluster()))["warning"]

    try:
        for node in nodes.values():
            await node.start()
        await until(is_named)
        assert f"initial_member.{missing}.state={seen_by_n2}" in await shell(n2, "show", "cluster")
        async with console_at(n2) as driver:
            await driver.see(f"NO CLUSTER YET: waiting for {missing}")
        await late.start()
        await cluster.roles()
        assert "initial_member" not in await shell(n2, "show", "cluster")
    finally:
        await stop_all(cluster.nodes)
