"""The key of a slow command: each path of a request finds it, and only its readers see it."""

import pytest

import vaylix_protocol as vtp
from support.http_port import serve_http
from support.local_cluster import LocalCluster
from support.resp import serve_resp
from vaylix_client.reports import NodeReply, slow_report
from vaylix_server.ports.server_status import LiveStatus
from vaylix_server.settings import Settings
from vaylix_server.status.slow_log import SlowLog
from vaylix_server.testing import MemoryEngine, serve_in_memory

PASSWORD = "a-long-password-123"
SET_AND_GET = [vtp.Set(b"a", b"value"), vtp.Get(b"b")]


@pytest.fixture(autouse=True)
def _all_commands_are_slow(monkeypatch):
    monkeypatch.setattr("vaylix_server.app.composition.SlowLog", lambda _: SlowLog(1e-12))


async def listed(client):
    """Return the name and the key of each slow command, the oldest first."""
    entries = {
        key.decode(): text.decode() for key, text in (await client.ask(vtp.ShowSlow())).pairs
    }
    assert not any(secret in str(entries) for secret in ("value", PASSWORD))
    rows = sorted(slow_report([NodeReply("n", {}, entries)]).rows, key=lambda row: row.id)
    return [(row.command, row.key) for row in rows]


@pytest.mark.parametrize(
    "settings",
    [{}, {"requests_per_second": 10_000}, {"data_engine": "in-memory", "data_engine_url": "x"}],
    ids=["native", "dispatcher", "engine"],
)
async def test_each_path_names_the_first_key_of_its_own_command(tmp_path, settings):
    plugins = [MemoryEngine()]
    async with serve_in_memory(tmp_path, Settings(**settings), extra_plugins=plugins) as server:
        client = await server.login()
        user = vtp.CreateUser("ann", PASSWORD)
        for command in (*SET_AND_GET, vtp.MGet((b"c", b"d")), vtp.Ping(), user):
            await client.ask(command)
        assert (await listed(client))[-5:] == [
            *[("SET", "a"), ("GET", "b"), ("MGET", "c")],
            *[("PING", None), ("CREATE_USER", None)],
        ]
        await client.ask_all([vtp.Get(b"e"), vtp.Exists(b"f"), vtp.Set(b"g", b"value")])
        await client.ask_all([vtp.Get(b"h"), vtp.Ping()])
        rows = (await listed(client))[6:]
        assert {("SET", "g"), ("PING", None)} <= set(rows)
        keys = {"GET": {"e", "h"}, "EXISTS": {"f"}, "SET": {"g"}}
        assert all(key is None or key in keys[name] for name, key in rows), rows


async def test_a_pipeline_of_reads_names_the_key_of_its_last(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask_all([vtp.Get(b"a"), vtp.Exists(b"b")])
        assert (await listed(client))[-1] == ("EXISTS", "b")


async def test_a_follower_names_the_key_of_what_it_forwards(tmp_path):
    async with LocalCluster(tmp_path, count=2) as cluster:
        _, follower = await cluster.roles()
        for command in SET_AND_GET:
            await follower.ask(command)
        assert [row for row in await listed(follower) if row[1]] == [("SET", "a"), ("GET", "b")]


async def test_only_a_reader_of_the_whole_key_sees_it(tmp_path):
    long, cut = b"x" * 200 + b".pub", "x" * 128 + "..."
    async with serve_in_memory(tmp_path) as server:
        admin, ann = await server.login(), await server.login()
        grants = [vtp.GrantPermission(right, "*", "r") for right in ("monitor", "write")]
        for command in (vtp.CreateUser("ann", PASSWORD), vtp.CreateRole("r"), *grants):
            assert await admin.ask(command) == vtp.Ok()
        assert await admin.ask(vtp.GrantRole("r", "ann")) == vtp.Ok()
        assert await ann.ask(vtp.Auth("ann", PASSWORD)) == vtp.Ok()
        for key in (b"a.pub", b"a.key", long, long + b"!"):
            await admin.ask(vtp.Get(key))

        async def keys(client):
            return [key for name, key in await listed(client) if name == "GET"]

        assert await keys(admin) == ["a.pub", "a.key", cut, cut]
        assert await keys(ann) == [None] * 4
        await admin.ask(vtp.GrantPermission("read", "*.pub", "r"))
        assert await keys(ann) == ["a.pub", None, cut, None]
        await admin.ask(vtp.RevokePermission("read", "*.pub", "r"))
        assert await keys(ann) == [None] * 4
    assert "a.key" not in server.output.getvalue() + (tmp_path / "data" / "audit.log").read_text()


async def test_a_key_stays_text_and_forges_no_field(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask(vtp.Get("\x1b[2J\n address=x command=DEL %41é\u202e".encode()))
        shown = "\\u001b[2J\\n address=x command=DEL %41é\\u202e"
        assert (await listed(client))[-1] == ("GET", shown)


@pytest.mark.medium
@pytest.mark.parametrize("is_encoded", [True, False])
async def test_slowlog_names_the_stored_key(tmp_path, monkeypatch, is_encoded):
    if not is_encoded:
        monkeypatch.setattr(LiveStatus, "encoded_client", lambda *_: None)
    script = ["EVAL", "return redis.call('set', KEYS[1], ARGV[1])", 1]
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        commands = ["SET a value", "GET b", "HGET c field", "APPEND d value", "SELECT 1"]
        for command in (*commands, [*script, "e", "value"], [*script, "f", "value"]):
            await client.ask(command)
        await client.ask_all("MULTI", "APPEND g value", "EXEC")
        await client.ask_all("MULTI", "SET h value", "GET h", "EXEC")
        rows = [b" ".join(entry[3]).decode() for entry in await client.ask("SLOWLOG GET -1")]
    assert [row for row in reversed(rows) if " " in row] == [
        *["SET a", "GET b", "HGET c", "APPEND d"],
        *["EVAL @db1/e", "EVAL @db1/f", "EXEC @db1/g", "EXEC @db1/h"],
    ]


async def test_the_http_port_names_keys_but_no_sessions(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.client.put("kv/a?cas=0", b"value")
        await server.client.ask("GET kv/b/?recurse")
        await server.client.put(f"session/renew/{await server.client.session()}")
        recent = [slow for _, slow in reversed(server.services.slow_log.recent) if slow.key]
    assert [(slow.command, slow.key) for slow in recent] == [("KV_PUT", b"a"), ("KV_GET", b"b/")]
