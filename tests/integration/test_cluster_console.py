"""The console on a cluster: settings, read replicas, the replacement of a node, audit logs."""

import shutil
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from vaylix_tui.nodes import fleet
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

pytestmark = pytest.mark.long

PASSWORD = "Garden-Gate-77"


@asynccontextmanager
async def console_on(cluster, monkeypatch, **options):
    monkeypatch.setattr(fleet, "INTERVAL_SECONDS", 0.5)
    leader, *others = await cluster.roles()
    login = {"user": "vaylix", "password": leader.settings.password} | options
    addresses = tuple(f"127.0.0.1:{node.settings.port}" for node in (leader, *others))
    settings = ConsoleSettings(name="here", addresses=addresses, **login)
    async with open_console(settings, size=(100, 30)) as driver:
        await driver.see(f"connected to {len(addresses)} nodes")
        yield driver


async def emptied_follower(cluster):
    node = (await cluster.roles())[-1]
    await node.stop()
    shutil.rmtree(node.settings.data_dir)
    await node.start()
    return node


async def test_only_the_settings_that_should_agree_are_marked(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path) as cluster:
        odd = (await cluster.roles())[-1]
        await odd.stop()
        changes = {"memory_quotas": "config/*=1MiB:evict", "replication_password": "Other-Gate-7"}
        odd.settings = replace(odd.settings, log_format="json", **changes)
        await odd.start()
        async with console_on(cluster, monkeypatch) as driver:
            await driver.press("6", "d")
            await driver.see("INFO: 2 of ")
            assert "▲ runtime.memory_quotas" in driver.screen
            assert "▲ runtime.replication_password" in driver.screen
            assert "Other" not in driver.screen


@pytest.mark.parametrize("disable_auth", [False, True])
async def test_its_screens_draw_no_error_from_an_idle_cluster(tmp_path, monkeypatch, disable_auth):
    async with LocalCluster(tmp_path, disable_auth=disable_auth) as cluster:
        await (await cluster.roles())[0].ask(vtp.Set(b"config/mode", b"on"))
        async with console_on(cluster, monkeypatch) as driver:
            for digit in "23560" if disable_auth else "234560":
                await driver.press(digit)
                await driver.see(" · as of ")
        for node in cluster.nodes:
            assert (await node.fields(vtp.Info()))["usage.error_replies"] == "0"


async def test_a_read_replica_is_shown_as_such_and_a_joining_node_is_not(tmp_path, monkeypatch):
    async def is_far_behind():
        lag_ms = (await leader.fields(vtp.ShowReplication()))["follower.reader.lag_ms"]
        return int(lag_ms) > leader.settings.replication_election_timeout_max_ms

    async with LocalCluster(tmp_path) as cluster:
        leader, *_ = await cluster.roles()
        upstream = f"127.0.0.1:{leader.settings.port}"
        reader = await cluster.add("reader", replication_upstream=upstream)
        await reader.wait_for(status="ready")
        async with console_on(cluster, monkeypatch) as driver:
            await driver.see("reader  read replica")
            assert driver.screen.count("read replica") == 1
            # A paused node cannot catch up, so it stays without a vote.
            assert await reader.ask(vtp.PauseReplication()) == vtp.Ok()
            await leader.ask(vtp.Set(b"k", b"v"))
            # A node that was up to date within an election timeout can count as caught up.
            await until(is_far_behind)
            await leader.ask(vtp.ClusterJoin("reader", f"127.0.0.1:{reader.settings.port}"))
            await driver.see("reader  follower")
            assert "reader" not in driver.console.fleet.cluster.voters


async def test_one_dialog_replaces_an_emptied_node(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path) as cluster, console_on(cluster, monkeypatch) as driver:
        await (await cluster.roles())[0].ask(vtp.Set(b"kept", b"v"))
        node = await emptied_follower(cluster)
        await driver.see("R Replace")
        await driver.press("R")
        await driver.see(f":cluster join {node.name} 127.0.0.1:{node.settings.port}")
        await driver.press(*node.name, "enter")
        await driver.see(f"{node.name} is replaced: it has caught up, and votes.")
        assert await node.ask(vtp.Get(b"kept")) == vtp.Value(b"v")


async def test_an_emptied_node_is_shown_to_a_user_that_it_does_not_know(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False) as cluster:
        leader, *_ = await cluster.roles()
        for command in (vtp.CreateUser("ann", PASSWORD), vtp.GrantRole("admin", "ann")):
            assert await leader.ask(command) == vtp.Ok()
        node = await emptied_follower(cluster)
        addresses = (f"127.0.0.1:{leader.settings.port}",)
        settings = ConsoleSettings(name="here", addresses=addresses, user="ann", password=PASSWORD)
        async with open_console(settings) as driver:
            await driver.see("does not answer: this node has not received")
            await driver.see(f"{node.name} has lost its data directory")
            await driver.see(" emptied ")


async def test_a_node_that_has_stopped_meanwhile_is_replaced_after_its_start(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path) as cluster, console_on(cluster, monkeypatch) as driver:
        leader, *_ = await cluster.roles()
        node = await emptied_follower(cluster)

        async def wait_for_state(state):
            async def has_state():
                members = await leader.fields(vtp.ShowCluster())
                return members[f"member.{node.name}.state"] == state

            await until(has_state)

        await driver.see("R Replace")
        await driver.press("R")
        await node.stop()
        await wait_for_state("unreachable")
        await driver.press(*node.name, "enter")
        await driver.see(f"The leader cannot reach {node.name}.")
        await node.start()
        await wait_for_state("emptied")
        await driver.press("enter")
        await driver.see(f"{node.name} is replaced: it has caught up, and votes.")


async def test_a_node_that_was_replaced_meanwhile_is_not_removed_again(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path) as cluster, console_on(cluster, monkeypatch) as driver:
        leader, *_ = await cluster.roles()
        node = await emptied_follower(cluster)
        await driver.see("R Replace")
        await driver.press("space", "R")
        assert await leader.ask(vtp.ClusterRemove(node.name)) == vtp.Ok()
        join = vtp.ClusterJoin(node.name, f"127.0.0.1:{node.settings.port}")
        assert await leader.ask(join) == vtp.Ok()
        await node.wait_for(ready="true")

        async def is_ok():
            return (await leader.fields(vtp.ShowCluster()))[f"member.{node.name}.state"] == "ok"

        await until(is_ok)
        await driver.press(*node.name, "enter")
        await driver.see("done, by vaylix")
        assert (await node.health())["ready"] == "true"
        assert "is removed" not in driver.screen


async def test_one_key_lists_who_has_changed_a_key_through_any_node(tmp_path, monkeypatch):
    key = b"config/[b]x[/b]\n\x1b[31m"
    settings = {"audit_keys": "config/*", "follower_mode": "serve", "disable_auth": False}
    async with LocalCluster(tmp_path, **settings) as cluster:
        first, second, third = await cluster.roles()
        for node in (first, second):
            assert await node.ask(vtp.MSet(((key, b"v"), (key + b"2", b"v")))) == vtp.Ok()
        async with console_on(cluster, monkeypatch) as driver:
            await driver.press("2")
            await driver.see("2 found")
            await driver.press("w")
            await driver.see("2 records. Searched n1, n2 and n3.")
            assert r"Changes of the key config/[b]x[/b]\n\u001b[31m" in driver.screen
            assert f"{second.name}    vaylix  MSET" in driver.screen
            await third.ask(vtp.Del((key,)))
            await driver.see(f"{third.name}    vaylix  DEL")
            await driver.press("escape")
            await driver.see("All keys")


async def test_the_records_of_a_user_are_found_behind_many_logins_but_only_by_an_administrator(
    tmp_path, monkeypatch
):
    async with LocalCluster(tmp_path, disable_auth=False, audit_rotate_bytes=20_000) as cluster:
        leader, *_ = await cluster.roles()
        commands = [vtp.CreateUser("ann", PASSWORD), vtp.CreateRole("desk")]
        commands += [vtp.GrantPermission(each, "*", "desk") for each in ("monitor", "read")]
        commands += [vtp.GrantRole("desk", "ann")]
        commands += [vtp.Auth("vaylix", leader.settings.password)] * 300
        for command in commands:
            assert await leader.ask(command) == vtp.Ok()
        async with console_on(cluster, monkeypatch) as driver:
            await driver.press("4")
            await driver.see("2 users")
            await driver.press("w")
            await driver.see("Records of the user ann")
            await driver.see("CREATE_USER")
            driver.console.run_line("report audit desk")
            await driver.see("CREATE_ROLE")
        async with console_on(cluster, monkeypatch, user="ann", password=PASSWORD) as driver:
            await driver.press("2")
            await driver.see("All keys")
            assert "Who" not in driver.screen
            await driver.press("5")
            await driver.see("The audit logs need the admin permission")
