"""Watches of the client against a real server."""

from __future__ import annotations

import asyncio

import pytest

from support.client_kinds import following
from vaylix_client import connect, errors
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.long


def test_a_revoked_grant_ends_only_its_watch_and_an_expiry_wakes_another(tmp_path):
    async def scenario(url):
        async with asyncio.timeout(200), await connect(url) as admin, await connect(url) as client:
            await admin.create_user("ann", "a-long-Password-1")
            await admin.create_role("reader")
            await admin.grant_role("reader", "ann")
            for pattern in "a/*", "b/*":
                await admin.grant_permission("read", "reader", pattern=pattern)
            await client.auth("ann", "a-long-Password-1")
            await admin.set("b/k", "1")
            watches = [client.watch_prefix("a/"), client.watch("b/k")]
            await asyncio.gather(*map(following, watches))
            revoked, kept = map(following, watches)
            await admin.revoke_permission("read", "reader", pattern="a/*")
            with pytest.raises(errors.PermissionDeniedError):
                await revoked
            assert await admin.expire("b/k", 0.05)
            assert (await kept).value is None

    with ServerProcess(tmp_path / "data") as server:
        asyncio.run(scenario("vaylix://{}:{}".format(*server.address)))
