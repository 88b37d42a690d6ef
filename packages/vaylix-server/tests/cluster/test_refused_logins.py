"""A refused login says whether the users of its node may be outdated, and then locks briefly."""

import asyncio
from contextlib import closing

import pytest

import vaylix_protocol as vtp
from support.logins import HttpLink
from support.outdated_node import NEW, PASSWORDS, log_in, with_outdated_node
from support.resp import RespClient
from vaylix_protocol import refusals
from vaylix_server.access.lockout import LockoutPolicy

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(("mode", "code"), [("redirect", "SRV-008"), ("serve", "SRV-037")])
async def test_only_a_node_that_cannot_confirm_its_users_doubts(tmp_path, monkeypatch, mode, code):
    async with with_outdated_node(tmp_path, monkeypatch, "paused", follower_mode=mode) as found:
        (outdated, *current), _ = found
        refusal = await log_in(outdated, "new", NEW)
        assert (refusal.code, refusals.is_login_in_doubt(refusal.message)) == (code, True)
        for node in current:
            assert await log_in(node, "new", "wrong") == vtp.error_reply(vtp.ErrorCode.AUTH_FAILED)


async def is_accepted(node, port, user, password):
    if port == "vtp2":
        return await log_in(node, user, password) == vtp.Ok()
    host, number = node.server.listener_of(port).address.split(":")
    reader, writer = await asyncio.open_connection(host, int(number))
    with closing(writer):
        if port == "resp":
            return await RespClient(reader, writer).ask(("AUTH", user, password)) == "OK"
        return await HttpLink(reader, writer).status("GET", "k", f"{user}:{password}") == 404


async def lock_out(node, user, password):
    for _ in range(LockoutPolicy().failures_max):
        assert (await log_in(node, user, password)).code != "SRV-031"
    assert (await log_in(node, user, password)).code == "SRV-031"


@pytest.mark.long
@pytest.mark.parametrize(("fault", "mode"), [("paused", "redirect"), ("cut off", "serve")])
async def test_a_lockout_ends_when_the_node_learns_the_password(tmp_path, monkeypatch, fault, mode):
    settings = {"follower_mode": mode, "listen": "resp=127.0.0.1:0,consul=127.0.0.1:0"}
    async with with_outdated_node(tmp_path, monkeypatch, fault, **settings) as (nodes, heal):
        outdated, _, leader = nodes
        for user in PASSWORDS:
            assert await leader.ask(vtp.GrantRole("admin", user)) == vtp.Ok()
            await lock_out(outdated, user, NEW)
        # Guesses are limited meanwhile, and those at an unchanged password stay counted.
        assert (await log_in(outdated, "changed", PASSWORDS["changed"])).code == "SRV-031"
        await lock_out(outdated, "vaylix", "a guess")
        await heal()
        assert [name for name, *_ in outdated.server.services.authenticator.locks()] == ["vaylix"]
        for user in PASSWORDS:
            # It counts from zero.
            assert not await is_accepted(outdated, "vtp2", user, "a guess")
            for port in ("consul", "resp", "vtp2"):
                assert await is_accepted(outdated, port, user, NEW), port


async def test_a_lockout_by_a_current_node_ends_with_a_new_password(tmp_path, monkeypatch):
    async with with_outdated_node(tmp_path, monkeypatch, "paused") as ((*_, leader), _):
        await lock_out(leader, "new", NEW + "3")
        assert await leader.ask(vtp.AlterUserPassword("new", NEW + "3")) == vtp.Ok()
        assert await log_in(leader, "new", NEW + "3") == vtp.Ok()
