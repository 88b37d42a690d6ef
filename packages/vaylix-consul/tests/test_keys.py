"""Keys and transactions, and what other ports do to them."""

import asyncio
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.http_port import (
    ADMIN,
    LISTEN,
    HttpClient,
    operation,
    serve_http,
)
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server import Settings, compose
from vaylix_server.errors import PluginError
from vaylix_server.testing import (
    MemoryEngine,
    serve_in_memory,
)


async def test_a_plain_key_is_one_stored_key_that_all_ports_share(tmp_path):
    async with serve_http(tmp_path) as server:
        assert await server.client.put("kv/zw%C3%B6lf/a+b", b"\xff1")
        assert await server.expiries() == {"zwölf/a+b": 0}
        assert await server.admin.ask(vtp.Get("zwölf/a+b".encode())) == vtp.Value(b"\xff1")
        assert (await server.client.ask("DELETE kv/zw%C3%B6lf/a+b")).json
        assert await server.expiries() == {}


async def test_a_write_of_equal_content_keeps_the_index_which_is_also_in_the_header(tmp_path):
    async with serve_http(tmp_path) as server:
        client, indexes = server.client, []
        for path in ("kv/k", "kv/k", f"kv/k?flags={2**64 - 1}", f"kv/k?flags={2**64 - 1}"):
            await client.put(path, b"v")
            reply = await client.ask("GET kv/k")
            assert reply.json[0]["ModifyIndex"] == reply.index
            indexes.append(reply.index)
        assert indexes[0] == indexes[1] < indexes[2] == indexes[3]
        assert reply.json[0]["Flags"] == 2**64 - 1


async def test_concurrent_compare_and_set_loses_no_update(tmp_path):
    async def add(client):
        while True:
            old = await client.ask("GET kv/n?raw")
            if await client.put(f"kv/n?cas={old.index}", int(old.body) + 1):
                return

    async with serve_http(tmp_path) as server:
        assert [await server.client.put("kv/n?cas=0", b"0") for _ in range(2)] == [True, False]
        await asyncio.gather(*(add(server.connect()) for _ in range(12)))
        reply = await server.client.ask("GET kv/n?raw")
        assert reply.body == b"12"
        assert not (await server.client.ask("DELETE kv/n?cas=5")).json
        assert (await server.client.ask(f"DELETE kv/n?cas={reply.index}")).json


async def test_listings_hide_companions_and_a_recursive_delete_spares_sessions(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        session = await client.session()
        for path in ("a/1?flags=1", f"a/2?acquire={session}", "b"):
            await client.put(f"kv/{path}")
        assert (await client.ask("GET kv/?keys&separator=/")).json == ["a/", "b"]
        assert [each["Key"] for each in (await client.ask("GET kv/?recurse")).json] == [
            "a/1",
            "a/2",
            "b",
        ]
        assert (await client.ask("DELETE kv/?recurse")).json
        assert list(await server.expiries()) == [f"@consul/sessions/{session}"]


async def test_a_transaction_sees_its_own_writes_and_happens_wholly_or_not_at_all(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        await client.put("kv/t/old?flags=1")
        steps = [
            operation("delete-tree", "t/"),
            {"kv": {"VERB": "set", "key": "t/a", "vaLue": "MQ==", "Index": None}},
            operation("get-tree", "t/"),
        ]
        failed = await client.ask("PUT txn", [*steps, operation("check-not-exists", "t/a")])
        assert (failed.status, failed.json["Errors"][0]["OpIndex"]) == (409, 3)
        assert list(await server.expiries()) == ["t/old", "t/old␛meta"]
        _, listed, empty = (await client.put("txn", [*steps, operation("get-or-empty", "x")]))[
            "Results"
        ]
        assert listed["KV"] == await client.entry("t/a")
        assert (listed["KV"]["Value"], empty["KV"]["Value"]) == ("MQ==", None)
        assert list(await server.expiries()) == ["t/a"]


async def test_what_is_wrong_or_not_offered_gets_an_error_that_says_so(tmp_path):
    cases = [
        ("GET catalog/services", b"", 501, "does not offer /v1/catalog/services"),
        ("PUT agent/service/register", {}, 501, "does not offer"),
        ("PUT kv/k?dc=west", b"", 501, "parameter dc"),
        ("PUT kv/k?ns=team", b"", 501, "parameter ns"),
        ("PUT txn", [{"Node": {}}], 501, "other than KV"),
        ("PUT session/create", {"Checks": ["web"]}, 501, "health checks"),
        ("GET session/create", b"", 405, "use PUT"),
        ("POST kv/k", b"", 405, "use GET or PUT or DELETE"),
        ("PUT kv/", b"", 400, "Missing key"),
        ("PUT kv/%FF", b"", 400, "UTF-8"),
        ("PUT kv/k%E2%90%9Block", b"", 400, "reserved"),
        ("GET kv/@consul/?keys", b"", 400, "reserved"),
        ("PUT kv/" + "k" * 1018, b"", 400, "1017 bytes"),
        (f"PUT kv/k?flags={2**64}", b"", 400, "Invalid flags"),
        ("PUT kv/k?cas=0&acquire=x", b"", 400, "Conflicting"),
        ("GET kv/k?wait=5", b"", 400, "such as 30s"),
    ]
    async with serve_http(tmp_path) as server:
        for line, body, status, text in cases:
            reply = await server.client.ask(line, body)
            assert (reply.status, text in reply.body.decode()) == (status, True), (line, reply)
        assert await server.expiries() == {}


async def test_a_server_with_a_data_engine_refuses_the_port(tmp_path):
    settings = Settings(listen=LISTEN, data_engine="in-memory", data_engine_url="unused")
    with pytest.raises(PluginError, match="does not work with a data engine"):
        async with serve_in_memory(tmp_path, settings, extra_plugins=[MemoryEngine()]):
            pass


async def test_writes_of_other_ports_leave_the_states_of_the_manual(tmp_path):
    async with serve_http(tmp_path) as server:
        client, admin = server.client, server.admin

        async def state():
            entry = await client.entry("k")
            return entry and (entry["Value"], entry["Flags"], entry.get("Session"))

        first, second = await client.session(), await client.session()
        await client.put(f"kv/k?flags=7&acquire={first}")
        for _ in range(2):
            await admin.ask(vtp.Set(b"k", b"1"))
            assert await state() == ("MQ==", 7, first)
            await admin.ask(vtp.Del((b"k",)))
            assert await state() is None
        assert await client.put(f"kv/k?acquire={second}")
        await client.put(f"session/destroy/{first}")
        assert await state() == (None, 0, second)
        await admin.ask_all([vtp.Set("k␛meta".encode(), b"[["), vtp.Expire(b"k", 1000)])
        assert await state() == (None, 0, None)
        await client.put("kv/k")
        assert await server.expiries() == {f"@consul/sessions/{second}": 0, "k": 0}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("save", "load"),
    [
        (["backup", "to", "all.json"], ["restore", "from", "all.json"]),
        (["export", "all.jsonl"], ["import", "all.jsonl"]),
    ],
)
async def test_a_copy_of_the_data_keeps_flags_locks_and_sessions_usable(tmp_path, save, load):
    async with compose(Settings(listen=LISTEN, port=0, data_dir=tmp_path / "data")) as server:

        async def shell(*words):
            program, url = (
                Path(sys.executable).with_name("vaylix-client"),
                f"vaylix://{ADMIN}@{server.address}",
            )
            await asyncio.to_thread(
                subprocess.run,
                [program, "--url", url, *words],
                cwd=tmp_path,
                check=True,
                stdin=subprocess.DEVNULL,
            )

        client = HttpClient(
            *await asyncio.open_connection(*server.listener_of("consul").address.split(":"))
        )
        with closing(client.writer):
            session = await client.session(TTL="1h")
            await client.put(f"kv/k?flags=7&acquire={session}", b"1")
            await shell(*save)
            await client.ask("DELETE kv/k")
            await client.put(f"session/destroy/{session}")
            await shell(*load)
            (entry,) = (await client.ask("GET kv/?recurse")).json
            assert (entry["Value"], entry["Flags"], entry["Session"]) == ("MQ==", 7, session)
            assert await client.put(f"session/renew/{session}")
            assert await client.put(f"kv/k?cas={entry['ModifyIndex']}")
            assert await client.put(f"kv/k?release={session}")


@pytest.mark.parametrize("largest", [1, 512 * 1024])
async def test_concurrent_reads_each_get_their_own_value(tmp_path, largest):
    async with serve_http(tmp_path) as server:
        values = [b"v" * size for size in (largest, *range(40))]
        clients = dict(enumerate(server.connect() for _ in values))
        await asyncio.gather(*(each.put(f"kv/{n}", values[n]) for n, each in clients.items()))
        replies = await asyncio.gather(
            *(each.ask(f"GET kv/{n}?raw") for n, each in clients.items())
        )
        assert [each.body for each in replies] == values


async def test_a_hash_is_not_shown_and_only_unconditional_writes_replace_it(tmp_path):
    async with serve_http(tmp_path) as server:
        client, admin = server.client, server.admin
        for key in ("p/h", "p/f/s"):
            await client.put(f"kv/{key}", b"text")
        index = await client.block("kv/p/h?")
        for key in (b"p/h", b"p/f/h"):
            await admin.ask(vtp.SetTyped(key, encode_hash({b"f": b"v"}), KIND))
        for reply in (await client.receive(), await client.ask("GET kv/p/h?raw")):
            assert (reply.status, reply.index > index) == (404, True)
        assert [each["Key"] for each in (await client.ask("GET kv/p?recurse")).json] == ["p/f/s"]
        assert (await client.ask("GET kv/p/?keys&separator=/")).json == ["p/f/"]
        for condition in ("cas=0", f"acquire={await client.session()}"):
            assert (await client.ask(f"PUT kv/p/h?{condition}")).status == 409
        assert await client.put("kv/p/h")
        assert await admin.ask(vtp.Get(b"p/h")) == vtp.Value(b"")
        await client.ask("DELETE kv/p/f/h")
        assert await admin.ask(vtp.Exists(b"p/f/h")) == vtp.Bool(False)
