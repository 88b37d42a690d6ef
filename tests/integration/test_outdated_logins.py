"""A node that lacks a new user or password does not keep a client from the others."""

import asyncio
import socket
import sys
from contextlib import closing
from pathlib import Path
from subprocess import PIPE

import pytest

import vaylix_protocol as vtp
from support.balancer import Balancer
from support.client_kinds import KINDS, call, following, opened
from support.nodes import until
from support.outdated_node import NEW, PASSWORDS, log_in, with_outdated_node
from vaylix_client import Pool
from vaylix_client._base import logins
from vaylix_client._connection.search import DOUBTS_MAX
from vaylix_client.errors import AuthenticationError
from vaylix_protocol import refusals
from vaylix_server.access.lockout import LockoutPolicy

pytestmark = pytest.mark.medium

SHELL = Path(sys.executable).with_name("vaylix-client")


def url_of(*ports):
    return "vaylix://" + ",".join(f"127.0.0.1:{port}" for port in ports)


async def whoami(kind, url, user, password):
    async with opened(kind, url, user=user, password=password) as client:
        return await call(client.whoami)


async def shell(url, password, user="new"):
    words = ("--url", url, "--user", user, "--password", password, "whoami")
    process = await asyncio.create_subprocess_exec(SHELL, *words, stdout=PIPE, stderr=PIPE)
    await process.communicate()
    return process.returncode


@pytest.mark.long
@pytest.mark.parametrize(("fault", "mode"), [("paused", "serve"), ("cut off", "redirect")])
async def test_clients_reach_a_node_that_knows(tmp_path, monkeypatch, fault, mode):
    async with with_outdated_node(tmp_path, monkeypatch, fault, follower_mode=mode) as (nodes, _):
        ports = {node.name: node.settings.port for node in nodes}
        url = url_of(*ports.values())
        # So many attempts that the outdated node locks the user out.
        for kind in KINDS:
            assert await whoami(kind, url, "new", NEW)
        assert await whoami("asyncio", url, "changed", NEW)
        assert await shell(url, NEW) == 0
        assert (await log_in(nodes[0], "new", NEW)).code == "SRV-031"
        assert await whoami("asyncio", url, "new", NEW)
        for user in PASSWORDS:
            with closing(Balancer(ports)) as balancer:
                assert await whoami("blocking", url_of(balancer.address[1]), user, NEW)
        with closing(Balancer(ports)) as balancer:
            assert await shell(url_of(balancer.address[1]), NEW) == 0


async def test_a_wrong_password_gets_its_error_whichever_nodes_answer(tmp_path, monkeypatch):
    async with with_outdated_node(tmp_path, monkeypatch, "paused") as (nodes, _):
        url = url_of(*(node.settings.port for node in nodes))
        assert await shell(url, "wrong") == 4
        for stopped in (None, *nodes[1:]):
            if stopped is not None:
                await stopped.stop()
            with pytest.raises(AuthenticationError) as caught:
                await whoami("asyncio", url, "changed", "wrong")
            assert caught.value.code == "SRV-008"
            if stopped is None:
                assert caught.value.message == vtp.ErrorCode.AUTH_FAILED.message()


async def test_the_repeats_at_one_address_are_bounded_and_count_once(tmp_path, monkeypatch):
    async with with_outdated_node(tmp_path, monkeypatch, "paused", follower_mode="redirect") as (
        (outdated, *_),
        _,
    ):
        with pytest.raises(AuthenticationError):
            await whoami("asyncio", url_of(outdated.settings.port), "changed", "wrong")
        assert outdated.server.services.metrics.auth_failures == DOUBTS_MAX
        assert await shell(url_of(outdated.settings.port), "wrong", "changed") == 4
        assert await log_in(outdated, "changed", PASSWORDS["changed"]) == vtp.Ok()


async def test_calls_beside_a_search_in_doubt_add_no_failure(tmp_path, monkeypatch):
    async with with_outdated_node(tmp_path, monkeypatch, "paused") as ((outdated, *_), _):
        metrics = outdated.server.services.metrics
        # The search waits for this node, which sends no hello.
        with socket.create_server(("127.0.0.1", 0)) as frozen:
            url = url_of(outdated.settings.port, frozen.getsockname()[1])
            async with Pool(url, user="changed", password="wrong") as pool:
                calls = []
                for count in range(LockoutPolicy().failures_max):
                    calls.append(asyncio.ensure_future(pool.get("k")))
                    await until(lambda count=count: metrics.auth_failures > count)
                    # The refusal follows the count.
                    await outdated.fields(vtp.Health())
                frozen.close()
                errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {error.code for error in errors} == {"SRV-008"}
        assert await log_in(outdated, "changed", PASSWORDS["changed"]) == vtp.Ok()


async def test_a_pool_logs_in_soon_after_its_node_has_caught_up(tmp_path, monkeypatch):
    monkeypatch.setattr(logins, "UNCOUNTED_REPEAT_SECONDS", 0.0)
    async with with_outdated_node(tmp_path, monkeypatch, "paused", follower_mode="redirect") as (
        (outdated, *_),
        heal,
    ):
        url = url_of(outdated.settings.port)
        async with Pool(url, user="new", password=NEW) as pool:
            errors = await asyncio.gather(pool.get("a"), pool.get("b"), return_exceptions=True)
            assert {error.code for error in errors} == {"SRV-008"}
            await heal()
            assert await pool.whoami()


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("is_right", [True, False])
async def test_a_watch_lasts_until_a_current_node_decides(tmp_path, monkeypatch, kind, is_right):
    monkeypatch.setattr(logins, "UNCOUNTED_REPEAT_SECONDS", 0.0)
    async with with_outdated_node(tmp_path, monkeypatch, "paused") as (nodes, _):
        outdated, _, leader = nodes
        metrics = outdated.server.services.metrics
        assert await leader.ask(vtp.GrantRole("admin", "new")) == vtp.Ok()
        with closing(Balancer({node.name: node.settings.port for node in nodes})) as balancer:
            balancer.only = leader.name
            async with opened(
                kind, url_of(balancer.address[1]), user="new", password=NEW
            ) as client:
                watch = client.watch("k")
                await following(watch)
                change = following(watch)
                balancer.only = outdated.name
                balancer.disconnect()
                await until(lambda: metrics.auth_failures > 2 * DOUBTS_MAX or change.done())
                assert await leader.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
                if not is_right:
                    assert await leader.ask(vtp.AlterUserPassword("new", NEW + "3")) == vtp.Ok()
                balancer.only = leader.name
                if is_right:
                    assert (await change).value == b"v"
                else:
                    with pytest.raises(AuthenticationError) as caught:
                        await change
                    assert not refusals.is_login_in_doubt(caught.value.message)
        assert not outdated.server.services.authenticator.locks()


async def test_a_watch_without_a_state_raises_a_refusal_in_doubt(tmp_path, monkeypatch):
    async with with_outdated_node(tmp_path, monkeypatch, "paused", follower_mode="redirect") as (
        (outdated, *_),
        _,
    ):
        async with Pool(url_of(outdated.settings.port), user="new", password=NEW) as pool:
            with pytest.raises(AuthenticationError):
                await following(pool.watch("k"))
        assert outdated.server.services.metrics.auth_failures == DOUBTS_MAX
