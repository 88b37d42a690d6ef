"""Scripts, other commands and transactions of one pipeline share a sync, and act as if alone."""

import json
import random

import pytest

from support.resp import login_with, serve_resp
from vaylix_resp._connection.codec import LEADING_COMMANDS_MAX
from vaylix_resp._connection.pipeline import DIRECT_COMMANDS_MAX, SCRIPTS_MAX
from vaylix_resp._jobs import evaluation
from vaylix_resp._scripts import runner
from vaylix_resp._scripts.process import WorkerProcess
from vaylix_storage.encoded import IS_NATIVE

pytestmark = pytest.mark.medium


def script(key):
    return ["EVAL", "return redis.pcall('INCR', KEYS[1])", 1, key]


def metrics_of(server):
    return server.memory.server.services.metrics


@pytest.fixture(autouse=True)
def _no_batch_is_slow(monkeypatch):
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 3600)
    monkeypatch.setattr(evaluation, "SLOW_SECONDS", 3600)


def before_each_message(monkeypatch, action):
    send = WorkerProcess.send

    async def delayed(worker, message):
        await action()
        await send(worker, message)

    monkeypatch.setattr(WorkerProcess, "send", delayed)


async def test_scripts_commands_and_transactions_share_one_sync(tmp_path):
    pipelines = [
        [script("n"), "SETEX s 60 v", "EXISTS s", "INCR n", ["SET", "s", "v" * 2000]],
        [script("n"), "MULTI", "INCR c", "EXPIRE c 60", "EXEC"],
        ["MULTI", "INCRBYFLOAT f 1", script("n"), "EXEC", "INCR c"],
        ["HGETALL h", "HSET h f v", "PEXPIRE h 60000", "SET s v", "MULTI", "HDEL h f", "EXEC"],
    ]
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        for commands in pipelines:
            before = metrics_of(server).write_batches
            await client.ask_all(*commands * SCRIPTS_MAX)
            assert metrics_of(server).write_batches == before + 1, commands
        assert await client.ask("MGET n c f") == [b"%d" % (n * SCRIPTS_MAX) for n in (4, 2, 1)]


async def test_a_long_run_of_direct_commands_leaves_the_pipeline(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        for count, sync_count in ((DIRECT_COMMANDS_MAX, 1), (DIRECT_COMMANDS_MAX + 1, 2)):
            before = metrics_of(server).write_batches
            await client.ask_all("INCRBYFLOAT f 1", *["INCR c"] * count)
            assert metrics_of(server).write_batches == before + sync_count


@pytest.mark.skipif(
    not IS_NATIVE, reason="the native module is not built here, or VAYLIX_PURE is set"
)
async def test_a_few_direct_commands_share_the_sync_of_the_evaluated_one_behind_them(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        for count, sync_count in ((LEADING_COMMANDS_MAX, 1), (LEADING_COMMANDS_MAX + 1, 2)):
            before = metrics_of(server).write_batches
            replies = await client.ask_all(*[f"INCR {count}"] * count, f"INCRBYFLOAT {count} 0")
            assert replies == [*range(1, count + 1), b"%d" % count]
            assert metrics_of(server).write_batches == before + sync_count


async def test_a_busy_counter_between_scripts_costs_no_conflict_and_no_message(
    tmp_path, monkeypatch
):
    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        before_each_message(monkeypatch, lambda: other.ask("INCRBY c 100"))
        replies = await client.ask_all(*[script("n"), "INCR c", "MULTI", "INCR c", "EXEC"] * 2)
        assert replies == [1, 101, "OK", "QUEUED", [102], 2, 103, "OK", "QUEUED", [104]]
        assert metrics_of(server).atomic_conflicts == 0


@pytest.mark.parametrize(
    ("read", "reply"),
    [("GET busy", b"1"), ("MGET busy none", [b"1", None]), ("GETRANGE busy 0 0", b"1")],
)
async def test_a_read_of_a_busy_key_makes_no_script_beside_it_fail(
    tmp_path, monkeypatch, read, reply
):
    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        await other.ask("SET busy 1")
        before_each_message(monkeypatch, lambda: other.ask("SET busy 1"))
        replies = await client.ask_all(read, script("n"), read, read, script("n"), "GET n")
        assert replies == [reply, 1, reply, reply, 2, b"2"]


@pytest.mark.parametrize("slow_seconds", [0.000_001, 3600])
async def test_a_starving_script_fails_alone_and_its_pipeline_keeps_its_order(
    tmp_path, monkeypatch, slow_seconds
):
    monkeypatch.setattr(evaluation, "SLOW_SECONDS", slow_seconds)
    async with serve_resp(tmp_path, replication_ack_timeout_ms=300) as server:
        client, other = await server.login(), await server.login()
        before_each_message(monkeypatch, lambda: other.ask("SET busy 1"))
        replies = await client.ask_all(
            *(script("n"), "INCR n", "HSET h f v", script("busy"), "SET busy 1", script("n")),
            *("MULTI", "INCR n", "EXEC", "INCRBYFLOAT busy 0", "GET n"),
        )
        assert "TRN-016" in str(replies.pop(3))
        assert replies == [1, 2, 1, "OK", 3, "OK", "QUEUED", [4], b"1", b"4"]


async def test_repeats_of_a_starving_script_wait_for_one_timeout(tmp_path, monkeypatch):
    sizes, run = set(), runner.Scripts.run

    async def counted(self, excerpt, scripts):
        sizes.add(len(scripts))
        return await run(self, excerpt, scripts)

    monkeypatch.setattr(runner.Scripts, "run", counted)
    async with serve_resp(tmp_path, replication_ack_timeout_ms=300) as server:
        client, other = await server.login(), await server.login()
        before_each_message(monkeypatch, lambda: other.ask("SET busy 1"))
        *failed, last = await client.ask_all(*[script("busy")] * 8, "INCR n")
        assert (["TRN-016" in str(reply) for reply in failed], last) == ([True] * 8, 1)
        assert sizes == {8}


async def test_writes_that_conflict_once_still_share_their_sync(tmp_path, monkeypatch):
    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        commands = iter(["SET b 10"])
        before_each_message(monkeypatch, lambda: other.ask(next(commands, "PING")))
        before = metrics_of(server).write_batches
        assert await client.ask_all(*map(script, "abc")) == [1, 11, 1]
        # The SET, the conflict and the commit.
        assert metrics_of(server).write_batches == before + 3


async def test_a_direct_command_in_a_pipeline_has_no_limit_of_evaluations(tmp_path, monkeypatch):
    monkeypatch.setattr(evaluation, "REPLY_BYTES_MAX", 50)
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask(["SET", "k", "v" * 100])
        assert await client.ask_all(*["GETRANGE k 0 0", "GET k"] * 2) == [b"v", b"v" * 100] * 2


COMMANDS = (
    *("GET {}", "SET {} 5", "SETEX {} 900 text", "INCR {}", "DEL {}", "EXISTS {}", "MGET {} {}"),
    *("APPEND {} 1", "INCRBYFLOAT {} 1", "RENAME {} {}", "PEXPIRE {} 900000", "SET {} 1 NX"),
    *("HSET {} f 1", "HGETALL {}", "TYPE {}", "HGET {} g", "GETDEL {}", "SET {} 2 XX GET"),
)
RARE = ("GET", "SET own:0 " + "v" * 301, "PING", "WATCH own:0", "DISCARD", "SET other 1")


def random_commands(rng):
    def command():
        keys = [f"own:{rng.randrange(8)}" for _ in range(2)]
        text = rng.choice(RARE if rng.random() < 0.05 else COMMANDS)
        return script(keys[0]) if rng.random() < 0.25 else text.format(*keys)

    for _ in range(150):
        queued = [command() for _ in range(rng.randrange(4))]
        yield from ["MULTI", *queued, "EXEC"] if rng.random() < 0.25 else queued


@pytest.mark.parametrize("slow_seconds", [0.000_001, 3600])
async def test_a_pipeline_has_the_replies_and_audit_records_of_single_commands(
    tmp_path, monkeypatch, slow_seconds
):
    monkeypatch.setattr(evaluation, "SLOW_SECONDS", slow_seconds)
    commands, outcomes = list(random_commands(random.Random(slow_seconds))), []
    for name in ("single", "pipelined"):
        path = tmp_path / f"{name}.log"
        settings = {"audit_log_path": path, "audit_commands": True, "max_value_bytes": 300}
        async with serve_resp(tmp_path / name, **settings) as server:
            client = await login_with(server, read="own:*", write="own:*")
            if name == "single":
                replies = [await client.ask(command) for command in commands]
            else:
                replies = await client.ask_all(*commands)
        events = [json.loads(line) for line in path.read_text().splitlines()]
        records = [
            (e["opcode"], e["status"], e["error_code"] or "")
            for e in events
            if e["event_type"] == "command"
        ]
        outcomes.append((replies, sorted(records)))
    assert outcomes[0][0] == outcomes[1][0]
    assert outcomes[0][1] == outcomes[1][1]
