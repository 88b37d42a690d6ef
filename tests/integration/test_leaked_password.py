"""One ALTER USER ends a leaked password on every node and port, and admits the new one."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from subprocess import PIPE

import pytest

import vaylix_protocol as vtp
from support.client_kinds import call, opened
from support.http_port import PASSWORD, serve_http, waiting
from support.local_cluster import QUICK, LocalCluster, lose_messages, until
from support.outdated_node import log_in
from support.resp import RespClient
from vaylix_client import aio
from vaylix_client.errors import AuthenticationError
from vaylix_server.access.lockout import LockoutPolicy
from vaylix_server.access.passwords import verify_password
from vaylix_tui.settings import ConsoleSettings
from vaylix_tui.testing import open_console

NEW = "the new password 2"
OK = vtp.Ok()
SHELL = Path(sys.executable).with_name("vaylix-client")
PORTS = "consul=127.0.0.1:0,resp=127.0.0.1:0"
CHANGE = vtp.AlterUserPassword("ann", NEW)


async def logged_in(server, user="ann", password=PASSWORD):
    client = await server.memory.handshake()
    assert await client.ask(vtp.Auth(user, password)) == OK
    return client


async def connect_as(node, user, password):
    settings = node.settings
    node.settings = replace(settings, user=user, password=password)
    try:
        return await node.connect()
    finally:
        node.settings = settings


async def add_ann(node):
    for command in (vtp.CreateUser("ann", PASSWORD), vtp.GrantRole("admin", "ann")):
        assert await node.ask(command) == OK


async def test_a_new_password_ends_the_logins_on_all_ports_and_the_same_one_ends_none(tmp_path):
    async with serve_http(tmp_path, listen=PORTS) as server:
        http, own = await server.user(read="*"), await logged_in(server)
        server.clients.append(redis := RespClient(*server.memory.open_stream("resp")))
        assert await redis.ask(["AUTH", "ann", PASSWORD]) == "OK"
        assert await server.admin.ask(vtp.Set(b"k", b"v")) == OK
        for _ in range(2):
            assert await own.ask(vtp.Get(b"k")) == vtp.Value(b"v")
            assert await redis.ask("GET k") == b"v"
            assert (await http.ask("GET kv/k?raw")).body == b"v"
            assert await server.admin.ask(vtp.AlterUserPassword("ann", PASSWORD)) == OK
        assert await server.admin.ask(CHANGE) == OK
        assert (await own.ask(vtp.Get(b"k"))).code == "SRV-007"
        assert (await redis.ask("GET k")).word == "NOAUTH"
        # A proxy repeats the token on its pooled connection.
        assert (await http.ask("GET kv/k?raw")).status == 403
        assert await own.ask_all([vtp.Auth("ann", NEW), vtp.Get(b"k")]) == [OK, vtp.Value(b"v")]


async def test_requests_that_wait_get_no_later_value(tmp_path):
    async with serve_http(tmp_path) as server:
        http, own = await server.user(read="*"), await logged_in(server)
        await http.block("kv/k?raw")
        wait = vtp.Wait(30_000, (vtp.Selector(b"k", vtp.Tag(0, 0)),))
        waited = asyncio.create_task(own.ask(wait))
        await waiting(server, 2)
        assert await server.admin.ask_all([CHANGE, vtp.Set(b"k", b"later")]) == [OK, OK]
        assert (await waited).code == "SRV-007"
        assert (await http.receive()).status == 403


async def test_only_the_connection_that_changes_its_own_password_stays(tmp_path):
    async with serve_http(tmp_path) as server:
        other = await server.memory.login()
        change = vtp.AlterUserPassword("vaylix", NEW)
        assert await server.admin.ask_all([change, vtp.Set(b"k", b"v")]) == [OK, OK]
        assert (await other.ask(vtp.Get(b"k"))).code == "SRV-007"
        successor = await logged_in(server, "vaylix", NEW)
        assert await successor.ask(vtp.AlterUserPassword("vaylix", PASSWORD)) == OK
        assert (await server.admin.ask(vtp.Get(b"k"))).code == "SRV-007"


@pytest.mark.medium
async def test_an_ended_login_creates_no_user_after_the_reply(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.user(admin="*")
        thieves = [await logged_in(server) for _ in range(6)]

        async def create(client, name):
            number = 0
            while await client.ask(vtp.CreateUser(f"{name}-{number}", PASSWORD)) == OK:
                number += 1

        tasks = asyncio.gather(*(create(each, name) for name, each in enumerate(thieves)))
        assert await server.admin.ask(CHANGE) == OK
        users = set(server.services.access.users)
        await tasks
        assert set(server.services.access.users) == users


@pytest.mark.medium
async def test_a_change_at_a_follower_reaches_all_nodes_and_locks_nobody_out(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False) as cluster:
        leader, issuer, unused = await cluster.roles()
        await add_ann(leader)
        old = [await connect_as(node, "ann", PASSWORD) for node in (leader, issuer)]
        own = await connect_as(issuer, "ann", PASSWORD)
        assert await own.ask_all([CHANGE, vtp.Set(b"k", b"v")]) == [OK, OK]
        for client in old:
            replies = await client.ask_all([vtp.Get(b"k"), vtp.Set(b"k", b"stolen")])
            assert [reply.code for reply in replies] == ["SRV-007", "SRV-007"]
        # One node has verified the old password, and the other has not.
        for node in (issuer, unused):
            for _ in range(LockoutPolicy().failures_max + 1):
                assert (await log_in(node, "ann", PASSWORD)).code == "SRV-008"
            assert await log_in(node, "ann", NEW) == OK
            for number in range(LockoutPolicy().failures_max):
                assert (await log_in(node, "ann", f"guess {number}")).code == "SRV-008"
            assert (await log_in(node, "ann", NEW)).code == "SRV-031"


async def test_the_previous_password_counts_as_no_guess(tmp_path):
    async with serve_http(tmp_path, auth_failure_limit=1) as server:
        await server.user()
        client = await logged_in(server)
        assert await server.admin.ask(CHANGE) == OK
        assert (await client.ask(vtp.Auth("ann", PASSWORD))).code == "SRV-008"
        assert await client.ask(vtp.Auth("ann", NEW)) == OK


@pytest.mark.medium
async def test_by_default_a_node_that_is_cut_off_serves_no_old_value(tmp_path, monkeypatch):
    settings = {"disable_auth": False, "replication_ack_timeout_ms": 1500}
    async with LocalCluster(tmp_path, **settings) as cluster:
        former, *others = await cluster.roles()
        await add_ann(former)
        for number in range(20):
            assert await former.ask(vtp.Set(b"k", b"%d" % number)) == OK
            assert await others[0].ask(vtp.Get(b"k")) == vtp.Value(b"%d" % number)
        lose_messages(monkeypatch, former, lambda _: True)
        leader, _ = await cluster.roles(among=others)
        for command in (vtp.Set(b"k", b"new"), vtp.DropUser("ann")):
            assert await leader.ask(command) == OK
        dropped = await connect_as(former, "ann", PASSWORD)
        replies = await asyncio.gather(former.ask(vtp.Get(b"k")), dropped.ask(vtp.Get(b"k")))
        assert [reply.code for reply in replies] == ["SRV-037", "SRV-037"]


@pytest.mark.medium
@pytest.mark.parametrize("mode", ["serve", "redirect"])
@pytest.mark.parametrize("is_right", [False, True])
async def test_a_login_at_a_waiting_node_lasts_only_with_the_password_of_the_cluster(
    tmp_path, mode, is_right
):
    settings = {"disable_auth": False, "follower_mode": mode, "replication_password": "for nodes"}
    async with LocalCluster(tmp_path, 1, **settings) as cluster:
        (leader,) = await cluster.roles()
        assert await leader.ask(vtp.Set(b"k", b"v")) == OK
        new = await cluster.add("new", password=leader.settings.password if is_right else "vaylix")
        assert await leader.ask(vtp.ClusterJoin("new", f"127.0.0.1:{new.settings.port}")) == OK

        async def has_the_key():
            return new.server.services.keyspace.table.entry_count

        await until(has_the_key)
        reply = await new.ask(vtp.Get(b"k"))
        assert reply == vtp.Value(b"v") if is_right else reply.code == "SRV-007"


@pytest.mark.medium
@pytest.mark.parametrize("own_password", [None, "for nodes"])
async def test_the_log_names_the_members_if_the_changed_password_admits_nodes(
    tmp_path, own_password
):
    settings = {"disable_auth": False, "replication_password": own_password}
    async with LocalCluster(tmp_path, 1, **settings) as cluster:
        (leader,) = await cluster.roles()
        await cluster.add("laptop", replication_upstream=f"127.0.0.1:{leader.settings.port}")
        await cluster.roles()
        node = leader.server.services.cluster
        node.tick()
        assert "stay members" not in leader.output.getvalue()
        assert await leader.ask(vtp.AlterUserPassword("vaylix", NEW)) == OK
        node.tick()
        node.tick()
        lines = [line for line in leader.output.getvalue().splitlines() if "stay members" in line]
        assert ["laptop at 127.0.0.1" in line for line in lines] == [True] * (own_password is None)


@pytest.mark.medium
async def test_a_file_that_follows_alter_user_ends_no_login_and_another_ends_all(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False) as cluster:
        leader, restarted, _ = await cluster.roles()
        assert await leader.ask(vtp.AlterUserPassword("vaylix", NEW)) == OK
        access = leader.server.services.access
        for password, stays in ((NEW, True), (PASSWORD, False)):
            revision = access.revision
            await restarted.stop()
            restarted.settings = replace(restarted.settings, password=password)
            await restarted.start(logs_in=False)

            async def is_logged(revision=revision):
                return access.revision > revision

            await until(is_logged)
            assert (await leader.ask(vtp.Set(b"k", b"v")) == OK) == stays


@pytest.mark.medium
async def test_the_cluster_state_has_no_hash_that_admits_a_node(tmp_path):
    async with LocalCluster(tmp_path, 1, disable_auth=False) as cluster:
        (node,) = await cluster.roles()
        file, logged = tmp_path / "n1/cluster-state.json", node.server.services.access.managed_hash
        _, remembered = json.loads(file.read_text())["administrator"]
        assert verify_password(node.settings.password, remembered)
        assert logged not in file.read_text()
        await node.stop()
        # As 0.19 has left it.
        file.write_text(file.read_text().replace(remembered, logged))
        await node.start()

        async def is_replaced():
            return logged not in file.read_text()

        await until(is_replaced)
        assert node.server.services.access.managed_hash == logged


@pytest.mark.medium
async def test_the_removal_of_a_mistyped_member_fails_and_a_repeat_does_not(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        refusal = await leader.ask(vtp.ClusterRemove("n4"))
        assert refusal.code == "SRV-040"
        assert f"{follower.name} (127.0.0.1:{follower.settings.port})" in refusal.message
        for _ in range(2):
            assert await leader.ask(vtp.ClusterRemove(follower.name)) == OK


@pytest.mark.medium
async def test_a_standalone_server_that_becomes_a_cluster_keeps_an_altered_password(tmp_path):
    cluster = LocalCluster(tmp_path, 1, disable_auth=False)
    (node,) = cluster.nodes
    member, node.settings = node.settings, replace(node.settings, cluster_peers="")
    await node.start()
    assert await node.ask(vtp.AlterUserPassword("vaylix", NEW)) == OK
    await node.stop()
    node.settings = member
    await node.start(logs_in=False)
    try:
        await node.wait_for_line("keeps the password that was set earlier")
        assert (await log_in(node, "vaylix", member.password)).code == "SRV-008"
        assert await log_in(node, "vaylix", NEW) == OK
    finally:
        await node.stop()


@asynccontextmanager
async def client_with_an_ended_login(directory, kind):
    async with LocalCluster(directory, 1, disable_auth=False) as cluster:
        (node,) = await cluster.roles()
        await add_ann(node)
        url = f"vaylix://127.0.0.1:{node.settings.port}"
        async with opened(kind, url, user="ann", password=PASSWORD) as client:
            assert await node.ask(CHANGE) == OK
            await node.stop()
            await node.start()
            await cluster.roles()
            yield node, client


def hold_dials(monkeypatch):
    """Return a queue that gets an event for each dial of the asyncio client, which waits for it."""
    held, dial = asyncio.Queue(), aio.dial_leader

    async def held_dial(*arguments):
        held.put_nowait(release := asyncio.Event())
        await release.wait()
        return await dial(*arguments)

    monkeypatch.setattr(aio, "dial_leader", held_dial)
    return held


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_client_takes_the_new_password_after_its_connection_has_ended(tmp_path, kind):
    async with client_with_an_ended_login(tmp_path, kind) as (node, client):
        attempts = (call(client.auth, "later", NEW) for _ in range(2))
        refusals = await asyncio.gather(*attempts, return_exceptions=True)
        assert [type(each) for each in refusals] == [AuthenticationError] * 2
        assert await node.ask(vtp.CreateUser("later", NEW)) == OK
        with pytest.raises(AuthenticationError):
            await call(client.whoami)
        await call(client.auth, "ann", NEW)
        assert await call(client.get, "k") is None


@pytest.mark.medium
async def test_no_call_uses_the_login_of_a_cancelled_auth(tmp_path, monkeypatch):
    async with client_with_an_ended_login(tmp_path, "asyncio") as (_, client):
        held = hold_dials(monkeypatch)
        login = asyncio.create_task(client.auth("ann", NEW))
        (await held.get()).set()
        await held.get()
        read = asyncio.create_task(client.get("k"))
        dial_of_read = await asyncio.wait_for(held.get(), 10)
        login.cancel()
        dial_of_read.set()
        with pytest.raises(AuthenticationError):
            await read


@pytest.mark.medium
@pytest.mark.parametrize("is_valid_again", [False, True])
async def test_a_dial_that_an_auth_overtakes_uses_its_login(tmp_path, monkeypatch, is_valid_again):
    async with client_with_an_ended_login(tmp_path, "asyncio") as (node, client):
        assert await node.ask(vtp.CreateUser("bob", NEW)) == OK
        held = hold_dials(monkeypatch)
        login = asyncio.create_task(client.auth("bob", NEW))
        (await held.get()).set()
        dial_of_auth = await held.get()
        asked = asyncio.create_task(client.whoami())
        overtaken = await asyncio.wait_for(held.get(), 10)
        monkeypatch.undo()
        dial_of_auth.set()
        await login
        if is_valid_again:
            assert await node.ask(vtp.AlterUserPassword("ann", PASSWORD)) == OK
        overtaken.set()
        assert (await asked)["username"] == "bob"


@pytest.mark.long
async def test_the_shell_follows_a_failover_after_a_change_of_its_own_password(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False) as cluster:
        leader, *_ = await cluster.roles()
        hosts = ",".join(f"127.0.0.1:{node.settings.port}" for node in cluster.nodes)
        url = f"vaylix://vaylix:{leader.settings.password}@{hosts}"
        shell = await asyncio.create_subprocess_exec(
            SHELL, "--url", url, "--quiet", "--fail", stdin=PIPE, stdout=PIPE, stderr=PIPE
        )
        shell.stdin.write(f'alter user vaylix password "{NEW}"\n'.encode())
        assert await shell.stdout.readline() == b"OK\n"
        await leader.stop()
        output, errors = await shell.communicate(b"set k v\n")
        assert (shell.returncode, output) == (0, b"OK\n"), errors


@pytest.mark.medium
async def test_the_console_reaches_all_nodes_after_a_change_of_its_own_password(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False) as cluster:
        nodes = await cluster.roles()
        addresses = tuple(f"127.0.0.1:{node.settings.port}" for node in nodes)
        settings = ConsoleSettings(name="c", addresses=addresses, password=QUICK.password)
        async with open_console(settings, size=(300, 30)) as driver:
            console = driver.console
            await driver.see("n3")
            for address in addresses:
                await console.runner.run(address, vtp.ShowUsers())
            console.operations.run_line(f'alter user vaylix password "{NEW}"')
            await driver.see("to confirm")
            await driver.press(*"vaylix", "enter")
            await driver.see("these nodes stay members")
            for address in addresses:
                assert isinstance(await console.runner.run(address, vtp.ShowUsers()), vtp.Entries)
