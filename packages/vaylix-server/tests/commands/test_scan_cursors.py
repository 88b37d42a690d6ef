"""The cursor of a SCAN reveals no key that its user may not read."""

from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_storage import position_of

PASSWORD = "correct horse 1"
OWN = [b"app:%d" % number for number in range(30)]


@asynccontextmanager
async def restricted_user(directory, keys, *, has_engine=False):
    engine = {"data_engine": "in-memory", "data_engine_url": "anywhere"} if has_engine else {}
    settings = Settings(max_keys_per_batch=20_000, **engine)
    async with serve_in_memory(directory, settings, extra_plugins=[MemoryEngine()]) as server:
        admin, pairs = await server.login(), tuple((key, b"") for key in keys)
        for command in (
            *(vtp.MSet(pairs[start : start + 20_000]) for start in range(0, len(pairs), 20_000)),
            vtp.CreateUser("ann", PASSWORD),
            vtp.CreateRole("app"),
            vtp.GrantPermission("read", "app:*", "app"),
            vtp.GrantRole("app", "ann"),
        ):
            assert await admin.ask(command) == vtp.Ok()
        yield await server.login("ann", PASSWORD)


async def alone(client, scan):
    return await client.ask(scan)


async def in_transaction(client, scan):
    *_, reply = await client.ask_all([vtp.Multi(), vtp.Get(b"app:0"), scan, vtp.Exec()])
    return reply.results[-1]


async def pages_of(client, count, ask=alone):
    pages = [await ask(client, vtp.Scan(0, "app:*", count))]
    while pages[-1].cursor:
        pages.append(await ask(client, vtp.Scan(pages[-1].cursor, "app:*", count)))
    return pages


@pytest.mark.parametrize(
    ("ask", "has_engine"), [(alone, False), (in_transaction, False), (alone, True)]
)
async def test_pages_are_the_same_with_and_without_foreign_keys(tmp_path, ask, has_engine):
    found = []
    for name, foreign in (("without", []), ("with", [b"other:%d" % n for n in range(300)])):
        async with restricted_user(tmp_path / name, OWN + foreign, has_engine=has_engine) as ann:
            found.append(await pages_of(ann, 1, ask))
    assert found[0] == found[1]
    assert sorted(key for page in found[0] for key in page.keys) == sorted(OWN)


@pytest.mark.long
@pytest.mark.parametrize("has_engine", [False, True])
async def test_a_page_of_only_foreign_keys_advances_and_names_none(tmp_path, has_engine):
    # The table skips keys without the prefix of the pattern, so its pages cover more of them.
    foreign = [b"other:%d" % number for number in range(20_000 if has_engine else 140_000)]
    async with restricted_user(tmp_path, [OWN[0], *foreign], has_engine=has_engine) as ann:
        pages = await pages_of(ann, 10)
    assert [key for page in pages for key in page.keys] == [OWN[0]]
    assert 4 < len(pages) < 40
    checksums = {position_of(key) >> 20 for key in foreign}
    assert not checksums & {page.cursor >> 21 for page in pages}
