"""A transaction of direct commands is one log command, and behaves like an evaluated one."""

import asyncio
import json
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from support.resp import Failure, RespClient, RespServer, login_with, serve_resp
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server import Settings
from vaylix_server.state.machine import StateMachine, describe_batch
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_storage import commands as log

TOO_LONG = (
    "ERR string exceeds maximum allowed size: it would have 11 bytes, and may have 10; raise "
    "--resp-max-value-bytes if it is set, else raise --max-value-bytes [SRV-013]"
)


async def at_once(client, *commands):
    return await client.ask_all("MULTI", *commands, "EXEC")


async def one_by_one(client, *commands):
    return [await client.ask(command) for command in ("MULTI", *commands, "EXEC")]


@pytest.fixture(params=["at once", "one by one", "evaluated"])
def transact(request):
    """Sends a transaction, and returns all replies. Only the first way can be native."""
    if request.param == "evaluated":
        request.getfixturevalue("evaluated")
    return one_by_one if request.param == "one by one" else at_once


@pytest.fixture
def logged(monkeypatch):
    """The commands that servers log."""
    commands, advance = [], StateMachine.advance

    def noting(self, batch):
        commands.extend(each for each in describe_batch(batch) if isinstance(each, log.Command))
        advance(self, batch)

    monkeypatch.setattr(StateMachine, "advance", noting)
    return commands


def events_in(path, event_type="command"):
    events = map(json.loads, path.read_text().splitlines())
    return [event for event in events if event.get("event_type") == event_type]


@pytest.mark.parametrize("send", [at_once, one_by_one])
async def test_a_transaction_is_one_log_command_in_any_database(tmp_path, logged, send):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask("SELECT 3")
        replies = await send(client, "INCRBY n 1", "EXPIRE n 60 NX", "TTL n")
    assert replies == ["OK", *["QUEUED"] * 3, [1, 1, 60]]
    key = b"@db3/n"
    expire = log.ExpireIf(key, 60_000, False, log.ExpireCondition.NX)
    (bounded,) = logged
    assert bounded.command == log.ExecEach((log.Add(key, 1), expire, log.Stat((key,))))


async def test_a_watch_holds_for_a_transaction_that_arrives_at_once(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask("WATCH n")
        await client.ask("SET n 5")
        await at_once(client, "INCR n")
        assert (await at_once(client, "INCR n"))[-1] == [6]


async def test_failing_commands_have_their_errors_and_are_counted(tmp_path, transact):
    async with serve_resp(tmp_path, max_value_bytes=10) as server:
        client, metrics = await server.login(), server.memory.server.services.metrics
        before = metrics.requests
        sent = ["APPEND k 0123456789", "INCR k", "APPEND k x", "INCR n"]
        assert (await transact(client, *sent))[-1] == [
            10,
            Failure("ERR value is not an integer or out of range"),
            Failure(TOO_LONG),
            1,
        ]
        assert (metrics.requests - before, metrics.error_replies) == (6, 2)
        assert await client.ask("SETRANGE k 10 x") == Failure(TOO_LONG)
    # An exceeded quota is recorded even without --audit-commands.
    events = events_in(tmp_path / "data" / "audit.log")
    assert [(each["opcode"], each["error_code"]) for each in events] == [
        ("APPEND", "SRV-013"),
        ("SETRANGE", "SRV-013"),
    ]


async def test_a_command_beyond_a_grant_or_limit_aborts_the_transaction(tmp_path, transact):
    async with serve_resp(tmp_path, max_value_bytes=64, max_transaction_queue_len=3) as server:
        client = await login_with(server, write="own:*", read="own:*")
        for refused, why in [
            (["APPEND other x"], "NOPERM"),
            (["TTL other"], "NOPERM"),
            ([["APPEND", "own:2", "x" * 65]], "65 bytes in a value"),
            (["INCR own:2"] * 2, "may have 2 commands"),
        ]:
            *_, error, end = await transact(client, "INCR own:1", *refused)
            assert (why in error.text, end.word) == (True, "EXECABORT")
        assert await client.ask("EXISTS own:1 own:2") == 0


async def test_a_refused_transaction_keeps_its_place_and_database_in_a_pipeline(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await (await server.memory.login()).ask(vtp.Set(b"@db1/k", b"v")) == vtp.Ok()
        await client.ask("SELECT 1")
        assert await (await server.memory.login()).ask(vtp.MaintenanceOn()) == vtp.Ok()
        writing, reading = ["MULTI", "DEL k", "GET k", "EXEC"], ["MULTI", "GET k", "EXEC"]
        replies = await client.ask_all(*writing, *reading, "SELECT 0", *reading)
    words = [reply.word if isinstance(reply, Failure) else reply for reply in replies]
    assert words[:4] == ["OK", "READONLY", "QUEUED", "EXECABORT"]
    assert words[4:] == ["OK", "QUEUED", [b"v"], "OK", "OK", "QUEUED", [None]]


async def test_the_memory_limit_refuses_only_a_transaction_that_grows(tmp_path, transact):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask("SET k v")
        server.memory.server.services.memory.is_full = True
        *_, error, end = await transact(client, "APPEND k v")
        assert (error.word, end.word) == ("OOM", "EXECABORT")
        assert (await transact(client, "EXPIRE k 9 NX", "DEL k"))[-1] == [1, 1]


@pytest.mark.medium
@pytest.mark.parametrize("send", [at_once, one_by_one])
async def test_a_transaction_may_return_more_than_a_frame(tmp_path, send):
    value, keys = bytes(3 * 2**20), "abc"
    async with serve_resp(tmp_path) as server:
        # As under a low memory limit.
        server.memory.server.services.budget.reply_bytes_max = 0
        client = await server.login()
        await client.ask_all(*[["SET", key, value] for key in keys])
        reads, appends = [f"GET {key}" for key in keys], [f"APPEND {key} x" for key in keys]
        assert (await send(client, *reads))[-1] == [value] * 3
        assert (await send(client, *appends, *reads))[-1][3:] == [value + b"x"] * 3


@pytest.mark.medium
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_values_may_grow_to_the_limit_of_a_reply_while_a_transaction_waits(
    tmp_path, monkeypatch, role
):
    # As under a low memory limit, where other replies have 8 MiB at most.
    monkeypatch.setattr("vaylix_server.app.composition.budget_bytes", lambda _: 32 * 2**20)
    value = bytes(2**16 - 16)
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        leader, follower, _ = await cluster.roles()
        node = leader if role == "leader" else follower
        address = node.server.listener_of("resp").address.split(":")
        client = RespClient(*await asyncio.open_connection(*address))

        async def read_behind_set(key, count, *writes):
            # The key is still absent when the transaction is admitted.
            transaction = ["MULTI", *writes, ["MGET", *[key] * count], "EXEC"]
            replies = await client.ask_all(["SET", key, value], f"GET {key}", *transaction)
            assert replies[:2] == ["OK", value]
            return replies[-1]

        with closing(client.writer):
            assert await read_behind_set("a", 256) == [[value] * 256]
            assert await read_behind_set("b", 256, "INCR n") == [1, [value] * 256]
            assert "SRV-013" in (await read_behind_set("c", 257, "INCR n")).text
            assert await client.ask("GET n") == b"1"


async def test_a_short_log_command_creates_no_large_value(tmp_path, logged):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await client.ask_all("SETRANGE a 999 x", "SETRANGE b 1000 x") == [1000, 1001]
    direct, evaluated = logged
    assert type(direct) is log.SetRange
    assert evaluated.command.commands == (log.MSet(((b"b", bytes(1000) + b"x"),)),)


async def test_new_direct_commands_share_the_sync_of_an_evaluated_one(tmp_path, logged):
    async with serve_resp(tmp_path) as server:
        sent = ["INCRBYFLOAT f 1", "EXPIRE f 9 NX", "APPEND k x", "STRLEN k"] * 3
        replies = await (await server.login()).ask_all(*sent)
    assert (replies, len(logged)) == ([b"1", 1, 1, 1, b"2", 0, 2, 2, b"3", 0, 3, 3], 1)


async def test_each_command_has_its_audit_record_in_order(tmp_path, transact):
    path = tmp_path / "audit.log"
    async with serve_resp(tmp_path, audit_log_path=path, audit_commands=True) as server:
        client = await server.login()
        await transact(client, "SETEX k 9 v", "INCR k", "GET none")
        await client.ask_all(*["MULTI", "DECR n", "EXEC"] * 2)
    assert [(each["opcode"], each["status"]) for each in events_in(path)[1:]] == [
        *[("MULTI", "ok"), ("SETEX", "ok"), ("INCR", "error"), ("GET", "ok"), ("EXEC", "ok")],
        *[("MULTI", "ok"), ("DECR", "ok"), ("EXEC", "ok")] * 2,
    ]


async def test_each_command_is_measured_once(tmp_path, transact):
    async with serve_resp(tmp_path, http_bind="127.0.0.1:0") as server:
        await transact(await server.login(), "APPEND k v", "EXPIRE k 9 NX", "APPEND k v")
        histograms = server.memory.server.services.metrics.histograms.requests
        counts = {name: sum(histogram.counts) for name, histogram in histograms.items()}
    assert counts == Counter(["auth", "multi", "append", "expire", "append", "exec"])


async def test_each_command_takes_a_token_of_the_rate_limit(tmp_path, transact):
    async with serve_resp(tmp_path, requests_per_second=1, request_burst=40) as server:
        client = await server.login()
        assert (await transact(client, *["INCR n"] * 38))[-1] == list(range(1, 39))
        assert "SRV-012" in (await client.ask_all(*["GET n"] * 20))[-1].text


async def test_a_slow_transaction_is_one_record_that_counts_its_commands(
    tmp_path, transact, monkeypatch
):
    advance = StateMachine.advance

    def slowly(self, batch):
        time.sleep(0.002)
        advance(self, batch)

    monkeypatch.setattr(StateMachine, "advance", slowly)
    async with serve_resp(tmp_path, slow_command_threshold_ms=1) as server:
        client = await server.login()
        await transact(client, *["APPEND k x"] * 16)
    slow = [each["details"] for each in events_in(tmp_path / "data" / "audit.log", "slow_command")]
    assert [each["commands"] for each in slow if each["opcode"] == "EXEC"] == ["17"]


MIXED = ("APPEND k ab", "SETRANGE k 3 d", "INCR k", "EXPIRE k 60 NX", "TTL k", "STRLEN k", "GET k")
MIXED_REPLIES = [2, 4, Failure("ERR value is not an integer or out of range"), 1, 60, 4, b"ab\0d"]


async def test_a_data_engine_carries_out_the_new_commands(tmp_path):
    engine = MemoryEngine()
    settings = Settings(listen="resp=127.0.0.1:0", data_engine="in-memory", data_engine_url="x")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[engine]) as memory:
        client = await RespServer(memory).login()
        with closing(client.writer):
            assert (await at_once(client, *MIXED))[-1] == MIXED_REPLIES
            alone = [
                ("STRLEN k", 4),
                ("TYPE k", "string"),
                ("EXPIRE k 99 GT", 1),
                ("APPEND k e", 5),
            ]
            for command, reply in alone:
                assert await client.ask(command) == reply
    assert engine.entries[b"k"].value == b"ab\0de"


async def test_a_follower_forwards_a_transaction_and_returns_its_results(tmp_path):
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        leader, follower, _ = await cluster.roles()
        address = follower.server.listener_of("resp").address.split(":")
        client = RespClient(*await asyncio.open_connection(*address))
        with closing(client.writer):
            for send in (at_once, one_by_one):
                await client.ask("DEL k")
                assert (await send(client, *MIXED))[-1] == MIXED_REPLIES
                assert (await send(client, "APPEND k e", "TTL none"))[-1] == [5, -2]
                assert (await send(client, "STRLEN k", "EXISTS k"))[-1] == [5, 1]
        assert await leader.client.ask(vtp.Get(b"k")) == vtp.Value(b"ab\0de")


@pytest.mark.medium
async def test_a_forwarded_value_grows_only_up_to_the_limit_of_the_leader(tmp_path):
    cluster = LocalCluster(tmp_path, listen="resp=127.0.0.1:0", password="short")
    leader, follower, _ = cluster.nodes
    leader.settings = replace(leader.settings, max_value_bytes=10, replication_role="leader")
    async with cluster:
        await leader.wait_for(role="leader")
        await cluster.roles()
        address = follower.server.listener_of("resp").address.split(":")
        client = RespClient(*await asyncio.open_connection(*address))
        with closing(client.writer):
            await client.ask("SET k 0123456789")
            assert await client.ask("APPEND k x") == Failure(TOO_LONG)
            replies = await at_once(client, "SETRANGE k 10 x", "GET k")
            assert replies[-1] == [Failure(TOO_LONG), b"0123456789"]


async def test_an_append_in_place_ends_a_wait(tmp_path):
    async with serve_resp(tmp_path) as server:
        client, waiter = await server.login(), await server.memory.login()
        await client.ask("SET k v")
        (item,) = (await waiter.ask(vtp.Read((b"k",)))).items
        selector = vtp.Selector(b"k", is_prefix=False, tag=vtp.Tag(item.revision, 1))
        waiting = asyncio.create_task(waiter.ask(vtp.Wait(vtp.WAIT_MS_MAX, (selector,))))
        await client.ask("SET other v")
        assert not waiting.done()
        assert await client.ask("APPEND k w") == 2
        assert type(await waiting) is vtp.Changed


async def test_direct_commands_for_strings_refuse_a_hash(tmp_path):
    async with serve_resp(tmp_path) as server:
        client, admin = await server.login(), await server.memory.login()
        await admin.ask(vtp.SetTyped(b"h", encode_hash({b"f": b"v"}), KIND))
        commands = "GET h", "GETDEL h", "GETSET h v", "INCR h", "APPEND h v", "STRLEN h"
        for reply in (*await client.ask_all(*commands), *(await at_once(client, *commands))[-1]):
            assert "WRONGTYPE Operation against a key" in str(reply)
        assert await client.ask_all("MGET h", "TTL h", "EXISTS h h") == [[None], -1, 2]
