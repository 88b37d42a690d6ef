"""The backup tools tell an eviction from the delete of a client."""

import pytest

import vaylix_protocol as vtp
from support.backup_site import back_up
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.local_cluster import until
from vaylix_server.state.evictions import eviction_of
from vaylix_storage import commands as c

pytestmark = pytest.mark.medium


def last_event(site, key):
    return site.tool("history", key).stdout.splitlines()[-1].split()[1]


async def test_history_names_an_eviction_and_an_undo_leaves_it_out(site):
    async def is_trimmed():
        return await client.ask(vtp.DbSize()) == vtp.CountReply(2)

    keys = [f"c/{number}" for number in range(30)]
    async with site.server(memory_quotas="c/*=200:evict") as client:
        await site.uploaded(0)
        began_ms = await site.write(client, b"v")
        await client.ask(vtp.MSet(tuple((key.encode(), b"page") for key in keys)))
        await until(is_trimmed)
        await site.write(client, b"v")
        await client.ask(vtp.Del(tuple(map(str.encode, keys))))
        await site.write(client, b"v")
    (deleted,) = site.removed(began_ms)
    keys.remove(deleted)
    assert (last_event(site, deleted), last_event(site, keys[0])) == ("deleted;", "evicted")
    assert "part of a deletion" not in site.tool("history", deleted).output


async def test_a_delete_just_before_an_eviction_counts_as_a_delete(site):
    zero_ms = await back_up(site, [b"a"], (10, c.Del((b"a",))), (10, eviction_of(b"a", 1)))
    assert site.removed(zero_ms) == {"a": "v"}
    assert last_event(site, "a") == "deleted;"
