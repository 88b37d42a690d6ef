"""For a client without `kinds`, a hash is an existing key whose value cannot be read."""

import copy
import pickle
from contextlib import asynccontextmanager

import pytest

from support.client_kinds import call, commit, following, kinds, opened
from vaylix_client import aio
from vaylix_client.errors import ConflictError, WrongKindError
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server import Settings, compose
from vaylix_server.testing import MemoryEngine

HASH = encode_hash({b"plan": b"gold"})


@asynccontextmanager
async def served(directory, kind="asyncio", **settings):
    """Yield a client for a server with a hash between two strings."""
    settings = Settings(data_dir=directory, port=0, disable_auth=True, **settings)
    async with (
        compose(settings, extra_plugins=[MemoryEngine()]) as server,
        opened(kind, f"vaylix://{server.address}") as client,
    ):
        await call(client.mset, {"u/a": "1", "u/z": "2"})
        await call(client.set_typed, "u/h", HASH, KIND)
        yield client, f"vaylix://{server.address}"


def assert_is_hash(item):
    assert (item.exists, item.kind, item.lock_value) == (True, KIND, None)
    assert item.revision > 0
    with pytest.raises(WrongKindError, match=f"key '{item.key}' holds no string.*kinds=True"):
        _ = item.value


@kinds
@pytest.mark.parametrize("engine", [{}, {"data_engine": "in-memory", "data_engine_url": "x"}])
async def test_a_read_of_keys_shows_a_hash(tmp_path, kind, engine):
    async with served(tmp_path, kind, **engine) as (client, _):
        item = await call(client.read, "u/h")
        assert_is_hash(item)
        string, same, absent = await call(client.read_many, "u/a", "u/h", "u/none")
        assert (string.value, same, absent.value) == (b"1", item, None)
        assert (string.exists, absent.exists) == (True, False)


@kinds
async def test_a_prefix_includes_its_hashes(tmp_path, kind):
    async with served(tmp_path, kind) as (client, _):
        items = await call(client.read_prefix, "u/")
        assert [each.key for each in items] == ["u/a", "u/h", "u/z"]
        page = await call(client.read_prefix_page, "u/", after="u/a", count=1)
        assert page.items == items[1:2]
        assert_is_hash(*page.items)


async def test_the_item_of_a_hash_can_be_shown_compared_and_copied(tmp_path):
    async with served(tmp_path) as (client, url):
        before = await client.read("u/h")
        await client.expire("u/h", 100)
        item = await client.read("u/h")
        async with await aio.connect(url, kinds=True) as reader:
            whole = await reader.read("u/h")
    assert (whole.value, whole.exists, whole.tag) == (HASH, True, item.tag)
    assert 0 < item.ttl <= 100
    assert f"key='u/h', revision={item.revision}" in repr(item)
    assert len({item, copy.deepcopy(item), pickle.loads(pickle.dumps(item)), before}) == 2


@kinds
async def test_watches_show_a_hash_and_go_on(tmp_path, kind):
    async with served(tmp_path, kind) as (client, _):
        of_key, of_prefix = client.watch("u/a"), client.watch_prefix("u/")
        assert (await following(of_key)).value == b"1"
        assert_is_hash((await following(of_prefix))[1])
        change = following(of_key)
        await call(client.set_typed, "u/a", HASH, KIND)
        assert_is_hash(await change)
        await call(client.expire, "u/a", 100)
        await call(client.delete, "u/h")
        first, last = await following(of_prefix)
        assert_is_hash(first)
        assert last.value == b"2"
        await call(client.delete, "u/a")
        assert not (await following(of_key)).exists


@kinds
async def test_a_key_that_has_become_a_hash_is_a_conflict_and_no_lock(tmp_path, kind):
    async with served(tmp_path, kind) as (client, _):
        absent = await call(client.read, "new")
        await call(client.rename, "u/h", "new")
        transaction = client.transaction()
        transaction.check(absent)
        transaction.set("new", "text")
        with pytest.raises(ConflictError) as raised:
            await commit(transaction)
        assert_is_hash(*raised.value.items)
        with pytest.raises(WrongKindError):
            await call(client.update, "new", lambda _: "text")
        with pytest.raises(WrongKindError) as refused:
            await call(client.lock("new").acquire)
        assert "kinds=True" not in str(refused.value)
        assert await call(client.read, "new") == raised.value.items[0]
