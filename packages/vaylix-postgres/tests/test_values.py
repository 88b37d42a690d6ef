"""Values are fetched only where commands use them, and only up to a limit."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import vaylix_protocol as vtp
from vaylix_postgres import PostgresStore
from vaylix_server.interfaces import EngineKeys, ValuesTooLargeError
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_server.write.engine import path as engine_path
from vaylix_storage import Entry

if TYPE_CHECKING:
    from support.postgres import Postgres


async def filled(url: str, entries: dict[bytes, Entry]) -> None:
    store = PostgresStore(url)
    await store.transact(list(entries), lambda _: entries)
    await store.close()


def settings_for(url: str) -> Settings:
    return Settings(
        data_engine="postgres",
        data_engine_url=url,
        disable_auth=True,
        max_value_bytes=100,
        replication_ack_timeout_ms=20_000,
    )


@pytest.mark.medium
async def test_a_read_fetches_the_needed_values_up_to_the_limit(postgres: Postgres) -> None:
    url, entries = postgres.new_database(), dict.fromkeys((b"a", b"b", b"c"), Entry(b"12345", 7, 9))
    await filled(url, entries)
    store = PostgresStore(url)
    view = await store.read(EngineKeys(entries, without_value={b"b"}, value_bytes_max=10))
    assert view.entries == entries | {b"b": Entry(b"", 7, 9)}
    view = await store.read(EngineKeys(entries, without_value=set(entries), value_bytes_max=0))
    assert view.entries == dict.fromkeys(entries, Entry(b"", 7, 9))
    with pytest.raises(ValuesTooLargeError):
        await store.read(EngineKeys(entries, without_value={b"b"}, value_bytes_max=9))
    await store.close()


async def test_an_empty_value_replaces_one_that_was_not_fetched(
    postgres: Postgres, tmp_path: Path
) -> None:
    url = postgres.new_database()
    await filled(url, {b"a": Entry(b"old", 1, 0), b"b": Entry(b"old", 1, 0)})
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        client = await server.handshake()
        commands = [vtp.Del((b"a",)), vtp.Set(b"a", b""), vtp.SetNx(b"b", b"")]
        await client.ask_all([vtp.Multi(), *commands, vtp.Exec()])
        assert await client.ask(vtp.MGet((b"a", b"b"))) == vtp.Strings((b"", b"old"))


async def test_values_beyond_the_limit_halve_a_batch_and_refuse_a_single_request(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_path, "VALUE_BYTES_MAX", 1000)
    # As a server with a higher --max-value-bytes stores them.
    url, keys, value = postgres.new_database(), (b"a", b"b", b"c"), bytes(400)
    await filled(url, dict.fromkeys(keys, Entry(value, 1, 0)))
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        client = await server.handshake()
        requests = [client.connection.send_request(bytes(16), vtp.Get(key)) for key in keys]
        client.send_bytes(b"".join(requests))
        assert [await client.receive() for _ in keys] == [vtp.Value(value)] * 3
        *_, refused = await client.ask_all([vtp.Multi(), *map(vtp.GetDel, keys), vtp.Exec()])
        assert refused.code == "SRV-013"
        assert "exceed 1000 bytes; nothing was changed" in refused.message
        assert await client.ask(vtp.Del(keys)) == vtp.CountReply(3)
