"""A pool whose login is refused, against a real server."""

import asyncio

import pytest

from vaylix_client import Pool, blocking, connect
from vaylix_client.errors import AuthenticationError
from vaylix_server import Settings, compose

PASSWORD = "a-long-password-123"


@pytest.mark.parametrize("make", [Pool, blocking.Pool], ids=["asyncio", "blocking"])
async def test_a_pool_recovers_when_its_user_is_created_and_locks_nobody_out(
    tmp_path, monkeypatch, make
):
    def call(method):
        return method() if make is Pool else asyncio.to_thread(method)

    monkeypatch.setattr("vaylix_client._base.logins.UNCOUNTED_REPEAT_SECONDS", 0)
    settings = Settings(port=0, data_dir=tmp_path / "data", auth_failure_limit=2)
    async with compose(settings) as server:
        address = server.listener.address
        pool = make(f"vaylix://ann:{PASSWORD}@{address}")
        try:
            # Beyond the limit for the name from any address, too.
            for _ in range(7):
                with pytest.raises(AuthenticationError, match="SRV-008"):
                    await call(pool.ping)
            async with await connect(f"vaylix://{address}") as admin:
                await admin.create_user("ann", PASSWORD)
            assert await call(pool.ping) == "PONG"
        finally:
            await call(pool.close)
