"""`vaylix backup history` and `export` after mistakes on the ports of a real server."""

from __future__ import annotations

import json
import re

import pytest

import vaylix_protocol as vtp
from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from support.http_port import serve_http
from support.resp import serve_resp
from vaylix_protocol.times import time_text

pytestmark = pytest.mark.medium


async def until_uploaded(site, services) -> None:
    await site.uploaded(services.write_path.read_time_ms())


def check_undo(site, keys: list[str]) -> None:
    histories = [site.tool("history", key) for key in keys[:: len(keys) // 4 + 1]]
    assert any("part of a deletion" in done.stderr for done in histories)
    (time,) = {done.stdout.split()[-1] for done in histories}
    assert site.exported("--to-time", time).keys() >= set(keys)


async def test_a_recursive_delete_of_the_http_port_is_undone_whole(site) -> None:
    async with serve_http(site.path, **site.settings) as server:
        await server.fill("config/", 7000)
        await until_uploaded(site, server.services)
        assert (await server.client.ask("DELETE kv/config/?recurse")).json
    check_undo(site, [f"config/{number:05}" for number in range(7000)])


@pytest.mark.parametrize("prefix", ["", "@db1/"])
async def test_a_flushdb_beside_another_database_is_undone_whole(site, prefix) -> None:
    keys = [f"{prefix}{('user:', 'cart:', 'page/')[n % 3]}{n}" for n in range(5000)]
    async with serve_resp(site.path, **site.settings) as server:
        admin, client = await server.memory.login(), await server.login()
        await admin.ask_all([vtp.Set(key.encode(), b"v") for key in (*keys, "@db2/other")])
        await until_uploaded(site, server.memory.server.services)
        await client.ask_all(f"SELECT {int(bool(prefix))}", "FLUSHDB")
    check_undo(site, keys)


async def test_an_export_has_no_holder_of_a_lock_and_nothing_that_ends_with_one(site) -> None:
    owner = b"0" * 32 + b":"
    expiring = {
        b"client": (owner, 86_400),
        b"shell": (owner + "␛pid=1 host=h".encode(), 86_400),
        b"token": (owner + b"salt", 300),
    }
    async with serve_http(site.path, **site.settings) as server:
        await site.uploaded(0)
        for behavior in ("release", "delete"):
            session = await server.client.session(Behavior=behavior)
            assert await server.client.put(f"kv/{behavior}?acquire={session}&flags=7", b"v")
        writes = [
            *(
                vtp.Set(
                    key, value, vtp.SetCondition.NONE, vtp.Expiration(vtp.TimeUnit.SECONDS, ttl)
                )
                for key, (value, ttl) in expiring.items()
            ),
            vtp.MSet(((b"data", owner), ("data␛lock".encode(), b"junk"))),
        ]
        assert await server.admin.ask_all(writes) == [vtp.Ok()] * 4
        stored = await server.expiries()
        time = "--to-time", time_text(server.services.write_path.read_time_ms())
        await until_uploaded(site, server.services)
    exported = site.exported(*time)
    assert exported.keys() == {"data", "token", "release", "release␛meta"}
    assert (list(exported)[-1], exported["release"]) == ("release␛meta", "v")
    assert site.exported("--prefix=delete", *time) == {}
    named = re.findall("left out (.*), which", site.tool("export", *time).stderr)
    assert sorted(named) == sorted(stored.keys() - exported.keys())
    assert f"keys={len(stored)}\n" in site.restore(*time).stdout
    # The newest state undoes nothing.
    assert site.exported().keys() == site.exported("--with-holders", *time).keys() == stored.keys()


async def test_no_command_prints_a_control_character(site) -> None:
    text = "é\x1b[2J\x7f\x9b2J\u202e\r"
    async with site.server(text) as client:
        await site.write(client, text.encode(), text.encode())
    exported, history = site.tool("export"), site.tool("history", text, "--values")
    assert json.loads(exported.stdout) == {"key": text, "value": text}
    assert json.loads(history.stdout.rpartition("value=")[2]) == text
    others = site.tool("list"), site.restore("--database", text), site.restore(name=f"{text}2")
    for done in (exported, history, *others):
        assert "é\\u001b" in done.output
        assert done.output.replace("\n", "").isprintable()
