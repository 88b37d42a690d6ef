"""Random commands, transactions, scripts and pipelines get the replies that a real Valkey gives."""

import pytest

import vaylix_protocol as vtp
from support.resp import Failure, evaluated, serve_resp, serve_valkey, words_of
from support.resp_random import (
    DATABASES,
    KEYS,
    PATTERNS,
    SEED_COUNT,
    Commands,
    compare_servers,
    is_same,
)
from vaylix_protocol.redis_keys import stored_key
from vaylix_resp._commands._excerpt import Excerpt
from vaylix_resp._commands.databases import with_stored_keys
from vaylix_resp._wire.values import Error, Listing, Status


async def scanned(client, pattern):
    cursor, keys = b"0", set()
    while True:
        cursor, page = await client.ask(["SCAN", cursor, "MATCH", pattern, "COUNT", 3])
        keys.update(page)
        if cursor == b"0":
            return keys


@pytest.mark.parametrize(
    ("seed", "count"),
    [
        *((seed, 200) for seed in (0, 1)),
        *(pytest.param(2 + seed, 400, marks=pytest.mark.long) for seed in range(SEED_COUNT)),
    ],
)
@pytest.mark.medium
async def test_commands_transactions_scripts_and_pipelines_get_the_replies_of_valkey(
    tmp_path, seed, count
):
    async with serve_valkey() as valkey, serve_resp(tmp_path) as server:
        ours = [await server.login(), await server.login()]
        theirs = [await valkey.connect(), await valkey.connect()]
        await compare_servers(seed, count, theirs, {"Vaylix": ours})
        for database in DATABASES:
            for client in (ours[0], theirs[0]):
                await client.ask_all(["SELECT", database], *(["SET", key, "v"] for key in KEYS))
            for pattern in PATTERNS:
                assert await scanned(ours[0], pattern) == await scanned(theirs[0], pattern), pattern


def as_received(value):
    if isinstance(value, Error):
        return Failure(value.text)
    if isinstance(value, Listing):
        return [each for part in value.parts for each in part]
    return value.text if isinstance(value, Status) else value


async def test_an_excerpt_gives_the_replies_of_valkey_with_the_same_messages():
    commands = Commands(3)
    keys = [stored_key(each, key) for each in DATABASES for key in words_of([*KEYS, "EX", "NX"])]
    items = [vtp.Item(key, None, 0, 0) for key in keys]
    excerpt = Excerpt(items, commands.now * 1000)
    async with serve_valkey() as valkey:
        client = await valkey.connect()
        for _ in range(100):
            sent = [commands.on_keys() for _ in range(100)] + commands.contents(0)[1:]
            for command, theirs in zip(sent, await client.ask_all(*sent), strict=True):
                ours = as_received(evaluated(excerpt, with_stored_keys(0, command)))
                assert is_same(command, ours, theirs), (command, ours, theirs)
                if isinstance(theirs, Failure):
                    assert ours.text.startswith(theirs.text.partition(" (")[0]), command
