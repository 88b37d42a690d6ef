"""Changed credentials in the configuration of several nodes are logged, and then left alone."""

import asyncio
import math
import threading
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, stop_all
from support.nodes import until
from vaylix_node.internal.members import state as cluster_state
from vaylix_server.access import AccessState, ReconcileAdmin
from vaylix_server.access._state import CONFIGURED_ADMINS_MAX
from vaylix_server.access.passwords import hash_password, verify_password
from vaylix_server.cluster.members import administrator
from vaylix_server.cluster.messages import WriteAdmin

pytestmark = pytest.mark.medium

FIRST, SECOND, THIRD, ALTERED = (f"the password number {number}" for number in range(4))
RETRY_SECONDS = 0.1


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(administrator, "RETRY_SECONDS", RETRY_SECONDS)


@asynccontextmanager
async def formed(tmp_path):
    async with LocalCluster(tmp_path, disable_auth=False, password=FIRST) as cluster:
        await cluster.roles()
        await until(lambda: not any(access(node).is_empty for node in cluster.nodes))
        yield cluster


def access(node):
    return node.server.services.access


async def start(node, **settings):
    """Start a node without a login, which its new password may not allow yet."""

    async def no_client():
        return None

    node.settings, node.connect = replace(node.settings, **settings), no_client
    await node.start()
    del node.connect


async def settle(nodes):
    """Wait until each node has stored its credentials and has applied the whole log."""

    def is_settled(node):
        part = node.server.services.cluster
        return part._store.state.administrator == part._administrator._remembered

    async with asyncio.timeout(20):
        await until(lambda: all(map(is_settled, nodes)))
    await until(lambda: len({access(node).revision for node in nodes}) == 1)


def has_password(node, password, user="vaylix"):
    return verify_password(password, access(node).users[user].password_hash)


def logged_hashes(node, password):
    """Return the hashes of a password in the log; a slow commit lets the leader repeat one."""
    hashes = {command.password_hash for command in access(node).configured_admins}
    return [each for each in hashes if verify_password(password, each)]


async def alter(nodes, user="vaylix"):
    """Change the password at the leader; return that node."""
    await until(lambda: any(leads(node) for node in nodes))
    leader = next(filter(leads, nodes))
    leader.client = await leader.connect()
    assert await leader.ask(vtp.AlterUserPassword(user, ALTERED)) == vtp.Ok()
    return leader


def leads(node):
    return node.server.services.cluster._driver.status.is_active_leader


@pytest.mark.long
@pytest.mark.parametrize("user", ["vaylix", "operator"])
async def test_new_credentials_on_all_nodes_are_logged_once(tmp_path, monkeypatch, user):
    async with formed(tmp_path) as cluster:
        nodes = cluster.nodes
        await stop_all(nodes)
        with monkeypatch.context() as patch:
            # The leader logs a request that arrives after the interval.
            patch.setattr(administrator, "_INTERVAL_RETRIES", math.inf)
            for node in nodes:
                await start(node, user=user, password=SECOND)
            await settle(nodes)
        assert len(logged_hashes(nodes[0], SECOND)) == 1
        leader = await alter(nodes, user)
        for node in nodes:
            node.server.services.cluster._administrator._next_write_at = 0
        await asyncio.sleep(5 * RETRY_SECONDS)
        assert list(access(leader).users) == [user]
        assert has_password(leader, ALTERED, user)


@pytest.mark.long
async def test_passwords_that_differ_are_all_logged(tmp_path):
    async with formed(tmp_path) as cluster:
        nodes = cluster.nodes
        passwords = (SECOND, THIRD, "yet another one 4")
        await stop_all(nodes)
        for node, password in zip(nodes, passwords, strict=True):
            await start(node, password=password)
        await settle(nodes)
        assert all(logged_hashes(nodes[0], password) for password in passwords)
        assert any(has_password(nodes[0], password) for password in passwords)


@pytest.mark.long
@pytest.mark.parametrize(
    ("configured", "expected"), [(FIRST, ALTERED), (SECOND, ALTERED), (THIRD, THIRD)]
)
async def test_a_late_node_replaces_an_altered_password_only_with_a_new_one(
    tmp_path, configured, expected
):
    async with formed(tmp_path) as cluster:
        late, *others = cluster.nodes
        await stop_all(cluster.nodes)
        for node in others:
            await start(node, password=SECOND)
        await settle(others)
        leader = await alter(others)
        await start(late, password=configured)
        if configured != FIRST:
            await settle(cluster.nodes)
        await asyncio.sleep(5 * RETRY_SECONDS)
        assert has_password(leader, expected)


@pytest.mark.long
async def test_a_snapshot_shows_that_the_new_password_was_logged_before(tmp_path):
    async with formed(tmp_path) as cluster:
        last, *others = cluster.nodes
        await stop_all(others)
        for node in others:
            await start(node, password=SECOND)
        await settle(others)
        await last.stop()
        leader = await alter(others)
        await start(last)
        await until(lambda: access(last).revision == access(leader).revision)
        last.settings = replace(last.settings, password=ALTERED)
        assert await (await last.connect()).ask(vtp.Save()) == vtp.Ok()
        await last.stop()
        await start(last, password=SECOND)
        await settle(cluster.nodes)
        assert has_password(leader, ALTERED)


async def stop_after_its_request(node, patch):
    """Let a node ask for SECOND, and stop before it looks at the outcome."""
    request = administrator.Administrator._request_change
    has_asked = asyncio.Event()

    def request_once(self, state):
        request(self, state)
        if not self._store.is_writing:
            self._is_settled = lambda: False
            has_asked.set()

    patch.setattr(administrator.Administrator, "_request_change", request_once)
    await node.stop()
    await start(node, password=SECOND)
    await has_asked.wait()
    await node.stop()


@pytest.mark.long
@pytest.mark.parametrize("by_snapshot", [False, True])
async def test_a_node_that_stops_after_its_request_undoes_no_later_change(
    tmp_path, monkeypatch, by_snapshot
):
    async with formed(tmp_path) as cluster:
        _, node, other = await cluster.roles()
        with monkeypatch.context() as patch:
            await stop_after_its_request(node, patch)
        await until(lambda: has_password(other, SECOND))
        with monkeypatch.context() as patch:
            # The node follows the log, but does not look at its credentials yet.
            patch.setattr(administrator.Administrator, "reconcile", lambda _: False)
            await start(node)
            node.server.services.cluster._administrator.reconcile = lambda: False
        await other.stop()
        await start(other, password=THIRD)
        await settle([other])
        await until(lambda: has_password(node, THIRD))
        if by_snapshot:
            # A snapshot has only the last configured credentials.
            node.settings = replace(node.settings, password=THIRD)
            assert await (await node.connect()).ask(vtp.Save()) == vtp.Ok()
        await node.stop()
        await start(node, password=SECOND)
        await settle([node])
        assert has_password(node, THIRD)


async def test_a_request_that_was_lost_is_repeated_after_a_restart(tmp_path, monkeypatch):
    async with formed(tmp_path) as cluster:
        _, node, _ = await cluster.roles()
        with monkeypatch.context() as patch:
            patch.setattr(administrator.Administrator, "_write", lambda *_: None)
            await stop_after_its_request(node, patch)
        await start(node)
        await settle([node])
        assert has_password(node, SECOND)


@pytest.mark.parametrize("fails", [False, True])
async def test_a_request_waits_until_a_crash_would_not_forget_it(tmp_path, monkeypatch, fails):
    write, has_begun, may_end = cluster_state.replace_file_durably, [], threading.Event()

    def held_write(vfs, path, content):
        if b"requested_change" in content:
            has_begun.append(True)
            assert may_end.wait(30)
            if fails:
                raise OSError("no space left")
        write(vfs, path, content)

    async with formed(tmp_path) as cluster:
        leader, node, _ = await cluster.roles()
        await node.stop()
        monkeypatch.setattr(cluster_state, "replace_file_durably", held_write)
        await start(node, password=SECOND)
        await until(lambda: has_begun)
        await asyncio.sleep(5 * RETRY_SECONDS)
        is_early = has_password(leader, SECOND)
        may_end.set()
        await until(lambda: has_password(leader, SECOND))
        assert not is_early


async def test_a_node_can_return_to_the_password_of_the_others(tmp_path):
    async with formed(tmp_path) as cluster:
        node = cluster.nodes[0]
        for password in (SECOND, FIRST):
            await node.stop()
            await start(node, password=password)
            await settle([node])
            assert has_password(node, password)


async def ask_as_release_0_16(leader, request):
    """Repeat a request until the log has its very hash."""
    while access(leader).users["vaylix"].password_hash != request.password_hash:
        leader.server.services.cluster.on_message("older", request)
        await asyncio.sleep(RETRY_SECONDS)


async def test_older_nodes_find_their_hash_in_turn_and_undo_no_later_change(tmp_path):
    async with formed(tmp_path) as cluster:
        await stop_all(cluster.nodes)
        for node in cluster.nodes:
            await start(node, password=SECOND)
        await settle(cluster.nodes)
        leader = next(filter(leads, cluster.nodes))
        *requests, late = (WriteAdmin("vaylix", hash_password(SECOND)) for _ in range(3))
        async with asyncio.timeout(20):
            await asyncio.gather(*(ask_as_release_0_16(leader, each) for each in requests))
        await alter(cluster.nodes)
        for request in (*requests, late):
            await asyncio.sleep(3 * RETRY_SECONDS)
            leader.server.services.cluster.on_message("older", request)
        assert await leader.ask(vtp.Set(b"behind", b"the requests")) == vtp.Ok()
        assert has_password(leader, ALTERED)


def test_the_state_keeps_a_bounded_number_of_configured_credentials():
    state = AccessState()
    commands = [ReconcileAdmin("vaylix", f"{n}") for n in range(CONFIGURED_ADMINS_MAX + 1)]
    state.apply(commands)
    assert list(state.configured_admins) == commands[1:]
