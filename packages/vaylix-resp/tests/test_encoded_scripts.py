"""Usual scripts take the native form in the server, and act there as jobs do."""

import asyncio
import json
import random
from contextlib import ExitStack

import msgspec
import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, forwarded_results, lose_messages
from support.resp import Failure, connect_twice, login_with, serve_resp, serve_valkey
from vaylix_resp._connection.encoded import CUT_BYTES_MAX, SKIPPED_CUT_COUNT
from vaylix_resp._jobs import edit_gate, service
from vaylix_resp._jobs.batch import SENT_STEPS_PER_SLICE
from vaylix_resp._scripts import runner
from vaylix_resp._scripts.cache import digest_of
from vaylix_resp._scripts.encoded import jobs
from vaylix_resp._scripts.messages import Batch, Outcome, Tokens, Write
from vaylix_resp._scripts.process import WorkerProcess
from vaylix_server.ports.server_status import LiveStatus
from vaylix_storage.encoded import IS_NATIVE

if not IS_NATIVE:
    pytest.skip(
        "the native module is not built here, or VAYLIX_PURE is set", allow_module_level=True
    )

from support import script_comparison

pytestmark = pytest.mark.medium

INCR = ["EVAL", "return redis.call('incr', KEYS[1])", 1, "n"]
GET = ["EVAL", "return redis.call('get', KEYS[1])", 1, "n"]
HGET = ["EVAL", "return redis.call('hget', KEYS[1], 'f')", 1, "h"]
NATIVE, JOBS = "run_encoded", "run"


@pytest.fixture(autouse=True)
def forms(monkeypatch):
    """The form of each batch that has asked for the worker."""
    # A busy machine must not make a batch slow.
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 3600)
    monkeypatch.setattr(edit_gate, "SLOW_ATTEMPT_MS", 3_600_000)
    monkeypatch.setattr(jobs, "RECENT_COMMIT_SECONDS", 3600)
    names = []

    def noting(method):
        return lambda *arguments: names.append(method.__name__) or method(*arguments)

    for name in (NATIVE, JOBS):
        monkeypatch.setattr(runner.Scripts, name, noting(getattr(runner.Scripts, name)))
    return names


def before_each_message(monkeypatch, action):
    send = WorkerProcess.send

    async def delayed(worker, message):
        await action(msgspec.msgpack.decode(message, type=Batch))
        await send(worker, message)

    monkeypatch.setattr(WorkerProcess, "send", delayed)


@pytest.mark.parametrize("version", [2, 3])
def test_both_forms_make_the_same_of_an_input_and_an_outcome(version):
    applied = [
        script_comparison.compare(data, msgspec.msgpack.encode(outcome), version=version)
        for data, outcome in script_comparison.cases()
    ]
    assert 100 < sum(applied) < len(applied)


SOURCES = (
    b"return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2))",
    b"return {redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2)), redis.call('del', KEYS[2])}",
    b"redis.pcall(ARGV[1], KEYS[2], unpack(ARGV, 2)) return {err = 'LATE error'}",
)
WRITES = [
    "SET 5",
    "set text NX PX 7200000",
    "SET 6 XX KEEPTTL",
    "SETEX 3600 7",
    "DEL",
    "EXPIRE 10800",
]
CALLED = [
    *WRITES,
    *["GET", "INCR", "PERSIST", "PEXPIREAT 1", "HSET f 1", "HINCRBY g 2", "HDEL f g", "TYPE"],
]
KEYS = [f"own:ö{number}" for number in range(6)]
CONTENTS = """local kind, ttl = redis.call('type', KEYS[1]).ok, redis.call('ttl', KEYS[1])
return {redis.call(kind == 'hash' and 'hgetall' or 'get', KEYS[1]), math.floor(ttl / 3600 + 0.5)}"""


async def converse(client, version):
    """Return the replies to random pipelines, and the data behind each."""
    rng, replies = random.Random(version), []

    def script():
        source = rng.choice(SOURCES)
        head = rng.choice([("EVAL", source), ("evalsha", digest_of(source))])
        return [*head, 2, *rng.choices(KEYS, k=2), *rng.choice(CALLED).split()]

    def write():
        name, *rest = rng.choice(WRITES).split()
        return [name, rng.choice(KEYS), *rest]

    await client.ask_all(["HELLO", version], "SELECT 1")
    await client.ask_all(*[["EVAL", source, 2, *KEYS[:2], "GET"] for source in SOURCES])
    for _ in range(100):
        commands = [script(), *[rng.choice((script, write))() for _ in range(rng.randrange(8))]]
        rng.shuffle(commands)
        replies += await client.ask_all(*commands)
        replies += await client.ask_all(*[["EVAL", CONTENTS, 1, key] for key in KEYS])
    return replies


@pytest.mark.parametrize("version", [2, 3])
async def test_a_user_with_a_prefix_and_a_quota_gets_the_replies_data_and_records_of_jobs(
    tmp_path, monkeypatch, forms, version
):
    outcomes = []
    for form in (NATIVE, JOBS):
        path, pattern = tmp_path / f"{form}.log", "@db1/own:*"
        settings = {"audit_log_path": path, "audit_commands": True}
        async with serve_resp(
            tmp_path / form, memory_quotas=f"{pattern}=1MB", **settings
        ) as server:
            replies = await converse(await login_with(server, read=pattern, write=pattern), version)
            request_count = server.memory.server.services.metrics.requests
        events = [json.loads(line) for line in path.read_text().splitlines()]
        events = [each for each in events if each["event_type"] != "slow_command"]
        records = [(e["username"], e["opcode"], e["status"], e["error_code"]) for e in events]
        outcomes.append((replies, [each for each in records if each[0] == "ann"], request_count))
        assert set(forms) == {form}
        forms.clear()
        monkeypatch.setattr(LiveStatus, "encoded_client", lambda *_: None)
    assert len(outcomes[0][1]) > len(replies)
    assert outcomes[0] == outcomes[1]


async def converse_with_reads(client, version, *, is_pipelined=True):
    """Return the replies to random scripts and commands, also on keys that no script has."""
    rng, keys = random.Random(version), [*KEYS, "own:session", "own:hash"]

    def script():
        return ["EVAL", SOURCES[0], 1, rng.choice(KEYS), *rng.choice(CALLED).split()]

    def command():
        name, *rest = rng.choice(WRITES if rng.random() < 0.3 else ["GET"]).split()
        return [name, rng.choice(keys[:-1]), *rest]

    replies = await client.ask_all(["HELLO", version], "SELECT 1", "HSET own:hash f 1")
    for number in range(50):
        commands = [script(), *[rng.choice((script, command))() for _ in range(rng.randrange(8))]]
        commands += [["GET", keys[-1]], "PING"] * (number == 45)
        rng.shuffle(commands)
        for group in [commands] if is_pipelined else [[each] for each in commands]:
            replies += await client.ask_all(*group)
    return replies[1:]


@pytest.mark.parametrize("version", [2, 3])
async def test_a_get_beside_scripts_has_the_reply_and_record_that_it_has_alone(
    tmp_path, monkeypatch, version
):
    outcomes = []
    for way in ("alone", NATIVE, JOBS):
        if way == JOBS:
            monkeypatch.setattr(LiveStatus, "encoded_client", lambda *_: None)
        path = tmp_path / f"{way}.log"
        async with serve_resp(tmp_path / way, audit_log_path=path, audit_commands=True) as server:
            client = await login_with(server, read="@db1/own:*", write="@db1/own:*")
            replies = await converse_with_reads(client, version, is_pipelined=way != "alone")
        events = [json.loads(line) for line in path.read_text().splitlines()]
        gets = [e for e in events if (e["event_type"], e["opcode"]) == ("command", "GET")]
        records = [(e["status"], e["error_code"]) for e in gets]
        outcomes.append((replies, records))
    assert {status for status, _ in outcomes[0][1]} == {"ok", "not_found", "error"}
    assert outcomes[0] == outcomes[1] == outcomes[2]


def without_texts(reply):
    if isinstance(reply, list):
        return list(map(without_texts, reply))
    return Failure(reply.word) if isinstance(reply, Failure) else reply


async def test_the_replies_and_data_are_those_of_valkey(tmp_path, forms):
    async with serve_valkey() as valkey, serve_resp(tmp_path) as server:
        ours = await converse(await server.login(), 2)
        assert without_texts(ours) == without_texts(await converse(await valkey.connect(), 2))
    assert set(forms) == {NATIVE}


async def test_reads_beside_scripts_give_the_replies_of_valkey(tmp_path):
    async with serve_valkey() as valkey, serve_resp(tmp_path) as server:
        ours = await converse_with_reads(await server.login(), 2)
        theirs = await converse_with_reads(await valkey.connect(), 2)
    assert without_texts(ours) == without_texts(theirs)


async def test_a_get_beside_scripts_reads_at_their_commit_and_counts_as_a_lookup(
    tmp_path, monkeypatch, forms
):
    async def disturb(batch):
        assert batch.keys == [b"n"]
        await other.ask("SET busy new")

    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        before_each_message(monkeypatch, disturb)
        replies = await client.ask_all("GET none", INCR, "GET busy", "GET n", "PING")
        assert replies == [None, 1, b"new", b"1", "PONG"]
        assert b"keyspace_hits:1\r\nkeyspace_misses:1\r\n" in await client.ask("INFO stats")
    assert forms == [NATIVE]


async def test_a_get_beside_scripts_that_write_nothing_is_read_by_a_job(tmp_path, forms):
    async with serve_resp(tmp_path) as server:
        client, metrics = await server.login(), server.memory.server.services.metrics
        await client.ask("SET k v")
        before = metrics.write_batches
        assert await client.ask_all(GET, "GET k") == [None, b"v"]
        assert (metrics.write_batches, forms) == (before, [NATIVE, JOBS])


async def test_a_get_that_fails_the_commit_leaves_only_its_connection_to_jobs(tmp_path, forms):
    large = bytes(runner.RETURNED_BYTES_MAX)
    async with serve_resp(tmp_path) as server:
        other = await server.login()
        await other.ask_all("HSET h f v", ["SET", "large", large], ["SET", "fits", large[100:]])
        assert await other.ask_all(INCR, "GET fits") == [1, large[100:]]
        assert forms == [NATIVE]
        for key in ("h", "large"):
            client, alone = await server.login(), await other.ask(["GET", key])
            await other.ask("DEL n")
            asked = client.ask_all(INCR, ["GET", key]), other.ask([*INCR[:3], f"n:{key}"])
            assert await asyncio.gather(*asked) == [[1, alone], 1]
            forms.clear()
            assert [await each.ask(INCR) for each in (client, other)] == [2, 3]
            assert forms == [JOBS, NATIVE]


@pytest.mark.parametrize(("read", "write"), [("*", "n"), ("n", "*")])
async def test_a_get_beside_scripts_needs_the_right_to_read_and_no_other(tmp_path, read, write):
    async with serve_resp(tmp_path) as server:
        await (await server.login()).ask("SET k secret")
        client = await login_with(server, read=read, write=write)
        alone = await client.ask("GET k")
        assert (alone == b"secret") == (read == "*")
        assert await client.ask_all(INCR, "GET k") == [1, alone]


@pytest.mark.parametrize("word", ["READONLY", "OOM"])
async def test_a_get_does_not_share_the_refusal_of_a_script(tmp_path, word):
    async with serve_resp(tmp_path, max_memory_bytes=1 if word == "OOM" else 2**40) as server:
        server.memory.server.services.memory.poll()
        if word == "READONLY":
            assert await (await server.memory.login()).ask(vtp.MaintenanceOn()) == vtp.Ok()
        replies = await (await server.login()).ask_all("GET k", INCR, "GET k", "GET n")
        assert without_texts(replies) == [None, Failure(word), None, None]


async def test_a_job_among_many_scripts_leaves_them_native(tmp_path, forms):
    async with serve_resp(tmp_path) as server:
        *clients, other = [await server.login() for _ in range(2 + SENT_STEPS_PER_SLICE // 16)]
        asked = [client.ask_all(*[INCR] * 16) for client in clients]
        *replies, mixed = await asyncio.gather(*asked, other.ask_all(INCR, "TTL n", INCR))
    assert all(each == list(range(each[0], each[0] + 16)) for each in replies)
    assert (mixed[1:], sorted(forms)) == ([-1, mixed[0] + 1], [JOBS, JOBS, NATIVE])


@pytest.mark.parametrize("is_native_busy", [True, False])
async def test_a_busy_form_does_not_starve_the_other(tmp_path, monkeypatch, is_native_busy):
    monkeypatch.setattr(service, "BATCH_STEPS_MAX", 1)
    monkeypatch.setattr(service, "SENT_STEPS_PER_SLICE", 0)
    native, job = [INCR], [INCR, "TTL n"]
    busy, rare = (native, job) if is_native_busy else (job, native)
    async with serve_resp(tmp_path) as server:
        *clients, other = [await server.login() for _ in range(5)]

        async def repeat(client):
            for _ in range(10):
                await client.ask_all(*busy)

        async def change_form():
            (before, *_), (after, *_) = [await other.ask_all(*each) for each in (busy, rare)]
            return after - before

        *_, waited_count = await asyncio.gather(*map(repeat, clients), change_form())
    assert waited_count <= 4 * len(clients)


async def test_a_write_beside_scripts_is_not_guarded_and_does_not_reach_the_worker(
    tmp_path, monkeypatch, forms
):
    async def disturb(batch):
        assert (batch.keys, batch.call_count) == ([b"n"], 1)
        await other.ask("SET busy secret")

    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        before_each_message(monkeypatch, disturb)
        assert await client.ask_all("SET busy 1 NX", INCR, "DEL busy") == [None, 1, 1]
    assert forms == [NATIVE]


@pytest.mark.parametrize(
    ("slow_ms", "expected"), [(10**9, [NATIVE, NATIVE, JOBS]), (0, [NATIVE, JOBS, JOBS])]
)
async def test_a_second_conflict_or_a_slow_one_is_left_to_a_job(
    tmp_path, monkeypatch, forms, slow_ms, expected
):
    monkeypatch.setattr(edit_gate, "SLOW_ATTEMPT_MS", slow_ms)
    async with serve_resp(tmp_path) as server:
        client, other, rivals = await server.login(), await server.login(), iter(["INCR n"] * 2)
        before_each_message(monkeypatch, lambda _: other.ask(next(rivals, "PING")))
        assert await client.ask_all(INCR, "SET once 1 NX") == [3, "OK"]
    assert forms == expected


async def test_a_slow_conflict_delays_no_write_to_the_keys_of_other_scripts(tmp_path, monkeypatch):
    monkeypatch.setattr(edit_gate, "SLOW_ATTEMPT_MS", 0)
    async with serve_resp(tmp_path) as server:
        first, second, other = [await server.login() for _ in range(3)]
        # The second attempt waits for the edit, so the edit must not wait for that attempt.
        rivals = iter(["INCR n", "HSET h f 1"])
        before_each_message(monkeypatch, lambda _: other.ask(next(rivals, "PING")))
        assert await asyncio.gather(first.ask(INCR), second.ask(HGET)) == [2, b"1"]


async def test_the_commands_behind_the_last_reply_of_the_worker_run_once(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "BATCH_SECONDS_MAX", 0)
    async with serve_resp(tmp_path) as server:
        clients = {key: await server.login() for key in "abc"}
        asked = [
            client.ask_all(*[f"SET {key} 1 NX", [*INCR[:3], f"n{key}"], f"DEL {key}"] * 2)
            for key, client in clients.items()
        ]
        assert await asyncio.gather(*asked) == [["OK", 1, 1, "OK", 2, 1]] * 3


async def test_large_input_and_large_values_go_to_a_job_before_they_run(tmp_path, forms):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        for count, size in enumerate((CUT_BYTES_MAX - 1024, CUT_BYTES_MAX), 1):
            assert await client.ask([*INCR, bytes(size)]) == count
        for size in (runner.BATCH_BYTES_MAX - 1, runner.BATCH_BYTES_MAX):
            await client.ask(["SET", "n", bytes(size)])
            assert await client.ask(GET) == bytes(size)
    assert forms == [NATIVE, JOBS] * 2


@pytest.mark.parametrize(
    "end",
    [
        "redis.call('rename', KEYS[1], KEYS[2]) redis.call('copy', KEYS[2], KEYS[1])",
        f"return ('x'):rep({runner.ENCODED_OUTCOME_BYTES_MAX})",
    ],
)
async def test_a_connection_whose_outcome_needs_a_job_uses_jobs_for_a_while(tmp_path, forms, end):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask(["EVAL", f"redis.call('incr', KEYS[1]) {end}", 2, "n", "m"])
        for _ in range(SKIPPED_CUT_COUNT + 1):
            assert await client.ask(GET) == b"1"
    assert (forms[:SKIPPED_CUT_COUNT].count(NATIVE), forms[0], forms[-1]) == (1, NATIVE, NATIVE)


def on_all_guards(name):
    return [*INCR[:2], vtp.GUARDS_MAX, *[f"{name}:{key}" for key in range(vtp.GUARDS_MAX)]]


async def test_a_batch_of_a_standalone_server_has_up_to_1024_keys(tmp_path, monkeypatch, forms):
    sizes = []

    async def note(batch):
        sizes.append(len(batch.keys))

    before_each_message(monkeypatch, note)
    async with serve_resp(tmp_path) as server:
        commands = [*map(on_all_guards, "abcd"), INCR]
        asked = [(await server.login()).ask(command) for command in commands]
        assert await asyncio.gather(*asked) == [1] * 5
    assert (forms, sizes) == ([NATIVE] * 2, [1024, 1])


async def test_jobs_word_the_refusals(tmp_path):
    fill = ["EVAL", "return redis.call('set', KEYS[1], ARGV[1])", 1]
    async with serve_resp(tmp_path, memory_quotas="q*=1000") as server:
        assert (await server.connect().ask(GET)).word == "NOAUTH"
        client = await login_with(server, read="*", write="q*")
        assert await client.ask(["SCRIPT", "EXISTS", digest_of(GET[1].encode())]) == [0]
        assert (await client.ask(INCR)).word == "NOPERM"
        stored, denied = await client.ask_all([*fill, "q1", bytes(2000)], "SET n 1")
        assert (stored, denied.word) == ("OK", "NOPERM")
        assert (await (await server.login()).ask([*fill, "q2", "v"])).word == "OOM"
        assert await client.ask("MGET n q2") == [None, None]


def writing(*writes):
    return msgspec.msgpack.encode(Outcome([1], writes=writes))


FALSE_OUTCOMES = {
    "undeclared key": writing(Write(b"other", b"x")),
    "key of a command": writing(Write(b"beside", b"x")),
    "key of an unanswered script": writing(Write(b"later", b"x")),
    "two writes": writing(Write(b"n", b"x"), Write(b"n", b"y")),
    "negative expiry": writing(Write(b"n", b"x", -1)),
    "large value": writing(Write(b"n", bytes(101))),
    "malformed hash": writing(Write(b"n", b"no hash", kind=1)),
    "unknown kind": writing(Write(b"n", b"x", kind=2)),
    "cut off": writing(Write(b"n", b"x"))[:-1],
    "further replies": msgspec.msgpack.encode(Outcome([1, 2, 3])),
    "half a reply": msgspec.msgpack.encode(Outcome([Tokens([(b"*", 2)])], (), (Write(b"n", b""),))),
    "deep nesting": b"\x96" + writing()[1:] + b"\x91" * 100_000,
}


async def test_the_native_form_does_not_trust_the_worker(tmp_path, monkeypatch, forms):
    class FalseWorker:
        is_running = True

        async def receive(self):
            return outcome if forms[-1] == NATIVE else writing()

        async def close(self, *_):
            return True

        def position(self):
            return 2**63

        send = wait_until_ready = close

    monkeypatch.setattr(runner, "WorkerProcess", FalseWorker)
    async with serve_resp(tmp_path, max_value_bytes=100) as server:
        client = await server.login()
        for name, outcome in FALSE_OUTCOMES.items():  # noqa: B007 - the worker reads it.
            *replies, last = await client.ask_all(INCR, "DEL beside", [*INCR[:3], "later"])
            assert (replies, "invalid result" in str(last)) == ([1, 0], True), name
            assert await client.ask("DBSIZE") == 0, name


async def client_of(stack, node):
    return (await connect_twice(stack, node.server.listener_of("resp").address.split(":")))[0]


async def test_a_slow_script_that_writes_nothing_delays_no_write(tmp_path, monkeypatch):
    monkeypatch.setattr(edit_gate, "SLOW_ATTEMPT_MS", 0)
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        leader, *_ = await cluster.roles()
        with ExitStack() as stack:
            client, other = [await client_of(stack, leader) for _ in range(2)]
            # After a write, the leader reads without a read index.
            assert await client.ask(INCR) == 1
            before_each_message(monkeypatch, lambda _: other.ask("HINCRBY h f 1"))
            assert await client.ask(HGET) == b"1"
            assert await other.ask("HGET h f") == b"2"


async def test_a_leader_that_was_cut_off_while_idle_executes_no_script(tmp_path, monkeypatch):
    monkeypatch.setattr(jobs, "RECENT_COMMIT_SECONDS", 0)
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        leader, *_ = await cluster.roles()
        with ExitStack() as stack, monkeypatch.context() as partition:
            client = await client_of(stack, leader)
            assert await client.ask(INCR) == 1
            lose_messages(partition, leader, lambda _: True)
            assert "SRV-037" in str(await client.ask(INCR))


async def test_a_follower_leaves_the_attempt_that_reserves_to_a_job(tmp_path, monkeypatch, forms):
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        leader, follower, _ = await cluster.roles()
        with ExitStack() as stack:
            client, other = [await client_of(stack, node) for node in (follower, leader)]
            assert await client.ask(INCR) == 1
            rivals = iter(["INCR n"] * 2)
            before_each_message(monkeypatch, lambda _: other.ask(next(rivals, "PING")))
            assert await client.ask(INCR) == 4
    assert forms[1:] == [NATIVE, JOBS, JOBS]


async def test_a_get_beside_scripts_at_a_follower_has_its_own_result(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        leader, follower, _ = await cluster.roles()
        with ExitStack() as stack:
            first, second, third = [await client_of(stack, follower) for _ in range(3)]
            await first.ask_all("SET k v", "HSET h f v")
            assert await first.ask_all(INCR, "GET h") == [1, await first.ask("GET h")]
            with monkeypatch.context() as patch:
                lost = forwarded_results(patch, follower, are_lost=True)
                assert await second.ask_all(INCR, "GET k", "GET none") == [2, b"v", None]
                assert lost
            # Only the leader knows of its maintenance.
            assert await leader.ask(vtp.MaintenanceOn()) == vtp.Ok()
            refused, value = await third.ask_all(INCR, "GET k")
            assert (refused.word, value) == ("READONLY", b"v")


async def test_results_are_exact_through_a_lost_reply_and_a_deposed_leader(
    tmp_path, monkeypatch, forms
):
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        leader, *others = await cluster.roles()
        with ExitStack() as stack, monkeypatch.context() as patch:
            at_leader, at_follower = [await client_of(stack, n) for n in (leader, others[0])]
            lost = forwarded_results(patch, others[0], are_lost=True)
            assert await at_follower.ask_all(INCR, *["SET k 1 NX"] * 2) == [1, "OK", None]
            assert lost
            # Together they have more guards than a leader admits.
            asked = [(await client_of(stack, others[1])).ask(on_all_guards(each)) for each in "ab"]
            assert await asyncio.gather(*asked) == [1, 1]
            assert [await at_leader.ask(each) for each in (INCR, GET, INCR)] == [2, b"2", 3]

            # The leader reads without a read index now, and is replaced while its script runs.
            async def depose(batch):
                if batch.sources == [GET[1].encode()] and batch.values == [b"3"]:
                    with monkeypatch.context() as partition:
                        lose_messages(partition, leader, lambda _: True)
                        await cluster.roles(others)
                        assert await at_follower.ask(INCR) == 4

            before_each_message(patch, depose)
            reply = await at_leader.ask(GET)
            assert reply == b"4" or "SRV-037" in str(reply)
    assert set(forms) == {NATIVE}
