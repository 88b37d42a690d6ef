"""Consecutive evaluated commands and scripts of one connection share a batch."""

import json

import pytest

from support.resp import Failure, encoded, login_with, serve_resp
from support.resp_comparison import new_codec
from vaylix_resp._connection import pipeline as _pipeline
from vaylix_resp._jobs import evaluation as _evaluation

SCRIPT = ["EVAL", "return redis.call('INCR', KEYS[1])", 1, "n"]
# The server has no such command, so the port evaluates it.
ADD = "INCRBYFLOAT k 1"


def batch_count(server):
    return server.memory.server.services.metrics.write_batches


@pytest.mark.medium
async def test_a_pipeline_of_evaluated_commands_and_scripts_needs_one_sync(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        before = batch_count(server)
        replies = await client.ask_all(*[ADD] * 100, SCRIPT, "STRLEN k", SCRIPT)
        assert list(map(int, replies)) == [*range(1, 101), 1, 3, 2]
        assert batch_count(server) == before + 1


@pytest.mark.parametrize(
    ("limit", "bound", "command"),
    [
        ("STEPS_MAX", 4, ADD),
        ("BYTES_MAX", 4 * 37, ADD),
        ("SCRIPTS_MAX", 4, SCRIPT),
    ],
)
async def test_a_pipeline_beyond_a_bound_takes_another_batch(
    tmp_path, monkeypatch, limit, bound, command
):
    monkeypatch.setattr(_pipeline, limit, bound)
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        before = batch_count(server)
        assert [*map(int, await client.ask_all(*[command] * 4))] == [1, 2, 3, 4]
        assert [*map(int, await client.ask_all(*[command] * 5))] == [5, 6, 7, 8, 9]
        assert batch_count(server) == before + 3


LOCK = (
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
)


@pytest.mark.parametrize("version", [2, 3])
async def test_the_commands_of_locks_share_the_sync_of_the_script_before_them(tmp_path, version):
    commands = [
        *("SET a me NX PX 100000", "set a you nx", ["EVAL", LOCK, 1, "a", "you"], "GET a"),
        *("EXPIRE a 1000", "PEXPIRE b 5", ["EVAL", LOCK, 1, "a", "me"], "GET a", "DEL a"),
        *("SET a 1 EX 0", "SET a 1 NX XX", ["SET", b"\xff", 1, "GET"], ["DEL", b"\xff"]),
    ]
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all(["HELLO", version], "SELECT 2")
        expected = [await client.ask(command) for command in commands]
        before = batch_count(server)
        assert await client.ask_all(SCRIPT, *commands) == [1, *expected]
        assert batch_count(server) == before + 1


async def test_a_command_behind_a_script_is_refused_and_audited_as_it_is_alone(tmp_path):
    path = tmp_path / "audit.log"
    settings = {"audit_log_path": path, "audit_commands": True, "max_value_bytes": 100}
    commands = ["SET own:1 x", "GET own:1", "DEL other", f"SET own:{'k' * 20} x"]
    commands += [f"SET own:1 {'v' * 101}"]
    async with serve_resp(tmp_path, max_key_bytes=20, **settings) as server:
        client = await login_with(server, write="own:*")
        expected = [await client.ask(command) for command in commands]
        for command, reply in zip(commands, expected, strict=True):
            assert await client.ask_all(["EVAL", "return 1", 0], command) == [1, reply]
    events = [json.loads(line) for line in path.read_text().splitlines()]
    records = [
        (one["opcode"], one["error_code"])
        for one in events
        if one["event_type"] == "command" and one["opcode"] in ("SET", "GET", "DEL")
    ]
    assert len(records) == 2 * len(commands)
    assert records[: len(commands)] == records[len(commands) :]


async def test_other_commands_keep_their_place_among_evaluated_ones(tmp_path):
    async with serve_resp(tmp_path, max_keys_per_batch=2) as server:
        client = await server.login()
        exchanges = [
            *[("APPEND k 1", 1), ("INCR k", 2), ("APPEND k 0", 2), ("SELECT 1", "OK")],
            *[("APPEND k a", 1), ("APPEND b b", 1), ("APPEND c c", 1), ("APPEND k", "ERR")],
            *[("STRLEN k", 1), ("EXISTS k b c", "ERR"), ("TYPE k", "string"), ("MULTI", "OK")],
            *[("APPEND k b", "QUEUED"), ("EXEC", [2]), ("STRLEN k", 2), ("GET k", b"ab")],
        ]
        replies = await client.ask_all(*[command for command, _ in exchanges])
        words = [reply.word if isinstance(reply, Failure) else reply for reply in replies]
        assert words == [reply for _, reply in exchanges]


async def test_commands_before_malformed_input_are_answered(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        client.writer.write(encoded("APPEND k x") * 2 + b"*1\r\nnonsense\r\n")
        assert (await client.reader.read()).startswith(b":1\r\n:2\r\n-ERR Protocol error")


async def test_each_command_of_a_pipeline_has_its_own_refusal_and_audit_record(tmp_path):
    path = tmp_path / "audit.log"
    async with serve_resp(tmp_path, audit_log_path=path, audit_commands=True) as server:
        client = await login_with(server, write="own:*")
        sent = ["MSETNX own:1 x", "APPEND other x", "SETRANGE own:1 -1 y", "STRLEN own:1"]
        first, *errors, last = await client.ask_all(*sent, "SETRANGE own:1 1 y")
        assert (first, [each.word for each in errors], last) == (1, ["NOPERM", "ERR", "NOPERM"], 2)
    events = [json.loads(line) for line in path.read_text().splitlines()]
    records = [one for one in events if one.get("username") == "ann" and one["opcode"] != "AUTH"]
    assert [(one["opcode"], one["error_code"] == "SRV-017", one["status"]) for one in records] == [
        ("MSETNX", False, "ok"),
        ("APPEND", True, "error"),
        ("SETRANGE", False, "error"),
        ("STRLEN", True, "error"),
        ("SETRANGE", False, "ok"),
    ]


@pytest.mark.parametrize(("count", "size"), [(1, 10_000), (100, 1)])
def test_a_waiting_pipeline_counts_as_a_buffer_unless_it_is_small(count, size):
    small, large = new_codec(accepts_runs=False), new_codec(accepts_runs=False)
    small.receive_data(encoded("INCRBYFLOAT k 1"))
    large.receive_data(encoded(["INCRBYFLOAT", "k", "1" * size]) * count)
    assert small.buffered_bytes == 0
    assert large.buffered_bytes > 10_000


async def test_the_rate_limit_counts_each_command_of_a_pipeline(tmp_path):
    async with serve_resp(tmp_path, requests_per_second=1, request_burst=5) as server:
        replies = await (await server.login()).ask_all(*["APPEND k x"] * 100)
        assert (replies[0], "SRV-012" in replies[-1].text) == (1, True)


async def test_a_pipeline_with_large_replies_is_answered_in_parts(tmp_path, monkeypatch):
    monkeypatch.setattr(_evaluation, "REPLY_BYTES_MAX", 250)
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await client.ask("SETRANGE k 99 x") == 100
        replies = await client.ask_all(*["GETRANGE k 0 99", "APPEND k x"] * 10)
        assert replies[::2] == [bytes(99) + b"x"] * 10
        assert replies[1::2] == list(range(101, 111))
