"""Hashes in the tables of a release, beside its store; for each database of vaylix-postgres."""

from contextlib import AsyncExitStack

import vaylix_protocol as vtp
from vaylix_postgres import PostgresStore
from vaylix_protocol import hashes
from vaylix_server import Settings
from vaylix_server.interfaces import EngineKeys
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Excerpt, commands

KEY, VALUE = b"key", hashes.encode_hash({b"a": b"1"})
KEYS = EngineKeys(
    [KEY, b"other"], without_value=(), value_bytes_max=100, with_revisions=True, revision_count=1
)
WRITE_HASH = commands.SetTyped(KEY, VALUE, hashes.KIND)


async def apply(store, command):
    def change(view):
        return Excerpt().apply([command], view.entries, view.now_ms, {0: view.revisions[0]})[1]

    await store.transact(KEYS, change)


async def check_upgrade_beside_a_release(url, released_store, tmp_path, renewed_kind=hashes.KIND):
    """`renewed_kind` is what a hash becomes when the release changes its expiry."""
    settings = Settings(
        data_engine="postgres",
        data_engine_url=url,
        disable_auth=True,
        replication_ack_timeout_ms=20_000,
    )
    old, new, unaware = released_store(url), PostgresStore(url), PostgresStore(url)
    async with AsyncExitStack() as stack:
        for store in (old, new, unaware):
            stack.push_async_callback(store.close)
            await store.tend()
        async with serve_in_memory(tmp_path, settings) as server:
            client = await server.handshake()
            refusal = await client.ask(vtp.SetTyped(KEY, VALUE, hashes.KIND))
            assert (refusal.code, "engine upgrade" in refusal.message) == ("SRV-016", True)
            assert await client.ask(vtp.Set(KEY, VALUE)) == vtp.Ok()
        await new.upgrade(lambda _feature: None)
        assert "kinds" in unaware.missing_features - new.missing_features
        for writer in (old, unaware):
            renewed = renewed_kind if writer is old else hashes.KIND
            for some, kind, expires in (
                ([commands.Expire(KEY, 3600)], renewed, True),
                ([commands.Expire(KEY, 3600), commands.Persist(KEY)], renewed, False),
                ([commands.Set(KEY, VALUE)], 0, False),
                ([commands.Del((KEY,)), commands.Set(KEY, VALUE)], 0, False),
            ):
                await apply(new, WRITE_HASH)
                assert list((await writer.scan(0, 10)).entries) == [KEY]
                for command in some:
                    await apply(writer, command)
                for reader in (new, unaware):
                    entry = (await reader.read(KEYS)).entries[KEY]
                    assert (entry.value, entry.kind, entry.expires_at_ms > 0) == (
                        VALUE,
                        kind,
                        expires,
                    )
