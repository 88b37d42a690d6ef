"""Both Python clients change a hash under a guard."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from vaylix_client import aio, blocking
from vaylix_client.errors import ConflictError
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server import Settings, compose
from vaylix_server.testing import free_ports

DARK, LIGHT = (encode_hash({b"theme": theme}) for theme in (b"dark", b"light"))


@asynccontextmanager
async def served(directory, **settings):
    (port,) = free_ports(1)
    url = f"vaylix://127.0.0.1:{port}"
    async with (
        compose(Settings(data_dir=directory, port=port, disable_auth=True, **settings)),
        await aio.connect(url, kinds=True) as client,
    ):
        yield url, client


@pytest.fixture(params=["aio", "blocking"])
def store(request):
    """Store `LIGHT` and count that, in one transaction that checks `items`."""

    def queue(transaction, items, options):
        for item in items:
            transaction.check(item)
        transaction.set_typed("session", LIGHT, KIND, **options)
        transaction.incr("changes")

    def in_thread(url, items, options):
        with blocking.connect(url, kinds=True) as client, client.transaction() as transaction:
            queue(transaction, items, options)
        return transaction.results

    async def run(url, *items, **options):
        if request.param == "blocking":
            return await asyncio.to_thread(in_thread, url, items, options)
        async with (
            await aio.connect(url, kinds=True) as client,
            client.transaction() as transaction,
        ):
            queue(transaction, items, options)
        return transaction.results

    return run


async def test_a_transaction_stores_a_hash_and_can_keep_its_expiry(tmp_path, store):
    async with served(tmp_path) as (url, client):
        await client.set("session", "", ex=3600)
        await client.set_typed("session", DARK, KIND, keep_ttl=True)
        before = await client.read("session")
        assert await store(url, before, keep_ttl=True) == [None, 1]
        with pytest.raises(ConflictError):
            await store(url, before)
        after = await client.read("session")
        assert (after.value, after.kind) == (LIGHT, KIND)
        assert after.expires_at_ms == before.expires_at_ms > 0
        assert await store(url) == [None, 2]
        assert not (await client.read("session")).expires_at_ms
