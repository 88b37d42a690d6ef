"""`--audit-keys`: each write to a matching key has one true record, on every port."""

import asyncio
import json
from collections import Counter
from contextlib import asynccontextmanager
from math import inf

import pytest

import vaylix_protocol as vtp
from support.http_port import PASSWORD, operation, serve_http
from support.line_protocol import LineClient, Lines
from support.local_cluster import LocalCluster, lose_messages, until
from support.resp import RespClient
from support.whole_engine import WholeEngine
from vaylix_client import connect
from vaylix_protocol.hashes import encode_hash
from vaylix_resp._commands._table import COMMANDS as REDIS_COMMANDS
from vaylix_server import Settings
from vaylix_server.audit import trail
from vaylix_server.commands.key_audit import KeyAudit
from vaylix_server.commands.spec import DataCommand
from vaylix_server.commands.table import COMMANDS
from vaylix_server.errors import SettingsError
from vaylix_server.interfaces import OutcomeUnknownError
from vaylix_server.ports.codec_client import CodecClient
from vaylix_server.testing import serve_in_memory
from vaylix_storage.encoded import IS_NATIVE
from vaylix_storage.operations import OPERATIONS

PATTERNS = "c/*,@db1/c/*,exact,*.flag"
A, B, OTHER, SECRET = b"c/a", b"c/b", b"unmatched", b"73519"
NX, XX = vtp.SetCondition.NX, vtp.SetCondition.XX
SET_SCRIPT = "return redis.call('SET', KEYS[1], ARGV[1])"


def events(data, kind="key_change"):
    lines = (data / "audit.log").read_bytes().split(b"\n")[:-1]
    return [event for event in map(json.loads, lines) if event["event_type"] == kind]


def changes(data):
    """Return the records as `OPCODE KEY RESULT`, with the error code if there is one."""
    fields = [
        (e["opcode"], e["details"]["key"], e["details"]["result"], e["error_code"])
        for e in events(data)
    ]
    return [" ".join(filter(None, each)) for each in fields]


@pytest.fixture
def data(tmp_path):
    yield tmp_path / "data"
    for event in events(tmp_path / "data"):
        assert SECRET.decode() not in str(event["details"])
    assert OTHER not in (tmp_path / "data" / "audit.log").read_bytes()


@asynccontextmanager
async def serve(data, **settings):
    """Run a server with all three ports. `redis()` logs a client of the Redis port in."""
    listen = "consul=127.0.0.1:0,resp=127.0.0.1:0"
    async with serve_http(data.parent, listen=listen, audit_keys=PATTERNS, **settings) as server:

        async def redis(user="vaylix", password="vaylix"):
            server.clients.append(client := RespClient(*server.memory.open_stream("resp")))
            assert await client.ask(["AUTH", user, password]) == "OK"
            return client

        server.redis = redis
        yield server


async def store(client, *keys):
    """Store keys that expire."""
    expiration = vtp.Expiration(vtp.TimeUnit.SECONDS, 1000)
    await client.ask_all([vtp.Set(key, SECRET, expiration=expiration) for key in keys])


# Each of these changes the existing key A, or the absent key B.
WRITES = [
    vtp.Set(A, SECRET),
    vtp.SetNx(B, SECRET),
    vtp.SetTyped(A, encode_hash({b"f": SECRET}), 1),
    vtp.MSet(((OTHER, SECRET), (A, SECRET))),
    vtp.Incr(A),
    vtp.Decr(A),
    vtp.Add(A, 0),
    vtp.GetDel(A),
    vtp.GetEx(A, persist=True),
    vtp.Del((A,)),
    vtp.Expire(A, 5),
    vtp.Persist(A),
    vtp.Rename(A, OTHER),
    vtp.RenameNx(A, OTHER),
    vtp.Atomic((), (vtp.Set(A, SECRET),)),
]
REDIS_WRITES = """
    SET c/a 73519; SETNX c/b 73519; SETEX c/a 9 73519; PSETEX c/a 9000 73519; GETSET c/a 73519;
    GETDEL c/a; GETEX c/a PERSIST; MSET unmatched 1 c/a 73519; MSETNX c/b 73519; APPEND c/a 73519;
    SETRANGE c/a 1 73519; INCR c/a; DECR c/a; INCRBY c/a 2; DECRBY c/a 2; INCRBYFLOAT c/a 1.5;
    DELIFEQ c/a 73519; DEL c/a; UNLINK c/a; RENAME c/a unmatched; RENAMENX c/a unmatched;
    MOVE c/a 2; COPY c/a c/b; EXPIRE c/a 9; PEXPIRE c/a 9000 LT; EXPIREAT c/a 9999999999;
    PEXPIREAT c/a 9999999999000; PERSIST c/a; HSET c/b f 73519; HMSET c/b f 73519;
    HSETNX c/b f 73519; HINCRBY c/b f 0; HINCRBYFLOAT c/b f 1.5; HDEL c/h f
"""


@pytest.mark.medium
@pytest.mark.parametrize("engine", [{}, {"data_engine": "in-memory", "data_engine_url": "unused"}])
async def test_every_writing_command_leaves_a_record(data, engine):
    writing = {
        kind
        for kind, record in COMMANDS.items()
        if isinstance(record, DataCommand) and OPERATIONS[record.logged_as].writes is not False
    }
    assert {type(command) for command in WRITES} == writing - {vtp.Clear}
    settings, expected = Settings(audit_keys=PATTERNS, **engine), []
    async with serve_in_memory(data.parent, settings, extra_plugins=[WholeEngine()]) as server:
        admin = await server.login()
        for command in WRITES:
            name = "SET" if type(command) is vtp.Atomic else command.opcode.name
            key = "c/b" if type(command) is vtp.SetNx else "c/a"
            forms = [[command]]
            if type(command) is not vtp.Atomic:
                forms.append([vtp.Atomic((), (command,))])
            if COMMANDS[type(command)].is_queueable:
                forms.append([vtp.Multi(), command, vtp.Exec()])
            for requests in forms:
                await admin.ask(vtp.Clear())
                await store(admin, A)
                await admin.ask_all(requests)
                expected += ["SET c/a applied", f"{name} {key} applied"]
    assert changes(data) == expected
    assert [e["opcode"] for e in events(data, "command")] == ["CLEAR"] * (len(expected) // 2)


@pytest.mark.medium
@pytest.mark.parametrize("form", ["alone", "multi", "watched", "script"])
async def test_every_writing_command_of_the_redis_port_leaves_a_record(data, form):
    commands = [line.split() for line in REDIS_WRITES.split(";")]
    writing = {command.name for command in REDIS_COMMANDS.values() if command.is_write}
    assert {words[0] for words in commands} == writing
    script = "return redis.call(unpack(ARGV))"
    expected = []
    async with serve(data) as server:
        redis = await server.redis()
        for words in commands:
            if form == "script" and words[0] == "MOVE":
                continue
            await redis.ask_all("FLUSHALL", "SET c/a 73519 EX 1000", "HSET c/h f 1")
            keys = [word for word in words if word.startswith(("c/", "unmatched"))]
            requests = {
                "alone": [words],
                "multi": ["MULTI", words, "EXEC"],
                "watched": ["WATCH unmatched", "MULTI", words, "EXEC"],
                "script": [["EVAL", script, len(keys), *keys, *words]],
            }
            await redis.ask_all(*requests[form])
            key = [key for key in keys if key.startswith("c/")][-1]
            name = "EVAL" if form == "script" else words[0]
            expected += ["SET c/a applied", "HSET c/h applied", f"{name} {key} applied"]
    assert changes(data) == expected


async def test_a_record_names_user_address_and_port(data):
    async with serve(data) as server:
        http = await server.user(read="*", write="*")
        await (await server.memory.login("ann", PASSWORD)).ask(vtp.Set(b"exact", SECRET))
        await (await server.redis("ann", PASSWORD)).ask_all("SELECT 1", "SET c/a 73519")
        await http.put("kv/new.flag", SECRET)
        await http.put("kv/exactly", SECRET)
    logins = [e for e in events(data, "auth") if e["username"] == "ann"]
    assert [(e["username"], e["peer"], e["connection_id"]) for e in events(data)] == [
        ("ann", e["peer"], e["connection_id"]) for e in logins
    ]
    assert [(e["opcode"], e["details"]) for e in events(data)] == [
        ("SET", {"key": "exact", "port": "vtp2", "result": "applied"}),
        ("SET", {"key": "@db1/c/a", "port": "resp", "result": "applied"}),
        ("KV_PUT", {"key": "new.flag", "port": "consul", "result": "applied"}),
    ]


async def test_a_plugin_that_announces_nothing_has_its_writes_recorded(data):
    settings = Settings(audit_keys=PATTERNS, listen="lines=127.0.0.1:0", disable_auth=True)
    async with serve_in_memory(data.parent, settings, extra_plugins=[Lines()]) as server:
        client = LineClient(*server.open_stream("lines"))
        await client.ask("SET c/a 73519", "APPEND c/b 73519", "APPEND unmatched 1")
        client.close()
    assert changes(data) == ["SET c/a applied", "SET c/b applied"]
    assert {event["details"]["port"] for event in events(data)} == {"lines"}


async def test_writes_of_other_keys_keep_the_native_path(data, monkeypatch):
    watch, dispatched = KeyAudit.watch, []

    def note(audit, request, decide):
        dispatched.append(request.command)
        return watch(audit, request, decide)

    async with serve(data) as server:
        monkeypatch.setattr(KeyAudit, "watch", note)
        commands = [vtp.Set(key, SECRET) for key in (OTHER, A, b"c", b"a.flag", b"exact2")]
        await server.admin.ask_all(commands)
    assert dispatched == ([commands[1], commands[3]] if IS_NATIVE else commands)


async def test_the_result_says_whether_the_key_was_written(data):
    failing_guard = vtp.RevisionGuard(A, 0)
    cases = [
        (vtp.Set(A, SECRET, condition=XX, return_previous=True), "SET c/a not_applied"),
        (vtp.Set(A, SECRET, condition=NX, return_previous=True), "SET c/a applied"),
        (vtp.Set(A, SECRET, condition=NX, return_previous=True), "SET c/a not_applied"),
        (vtp.Set(A, b"x" + SECRET, condition=XX, return_previous=True), "SET c/a applied"),
        (vtp.Set(A, SECRET, if_version=99, return_previous=True), "SET c/a unknown"),
        (vtp.Set(A, SECRET, if_version=99), "SET c/a not_applied"),
        (vtp.Set(A, SECRET, condition=NX), "SET c/a not_applied"),
        (vtp.Incr(A), "INCR c/a not_applied ENG-015"),
        (vtp.Persist(A), "PERSIST c/a not_applied"),
        (vtp.GetDel(B), "GETDEL c/b not_applied"),
        (vtp.GetEx(A), None),
        (vtp.Atomic((failing_guard,), (vtp.Set(B, SECRET),)), "SET c/b not_applied"),
        (vtp.Atomic((), (vtp.Set(B, SECRET), vtp.Incr(A))), "SET c/b not_applied ENG-015"),
        (vtp.Ping(), "INCR c/a not_applied ENG-015"),
        (vtp.Rename(A, B), "RENAME c/a applied"),
        (vtp.Ping(), "RENAME c/b applied"),
        (vtp.Del((A, OTHER)), "DEL c/a not_applied"),
        (vtp.Del((B, OTHER)), "DEL c/b unknown"),
        (vtp.Set(A, SECRET), "SET c/a applied"),
        (vtp.Del((A, A)), "DEL c/a applied"),
    ]
    async with serve(data) as server:
        await server.admin.ask_all([command for command, _ in cases])
    assert changes(data) == [record for _, record in cases if record]


async def test_a_repeated_request_changes_nothing_and_names_the_first_result(data):
    once = vtp.Atomic((), (vtp.Incr(A),), vtp.Once(b"c/once", 60_000))
    async with serve(data) as server:
        await server.admin.ask_all([once, once])
    assert changes(data) == [
        *("INCR c/a applied", "ATOMIC c/once applied"),
        *("INCR c/a not_applied", "ATOMIC c/once not_applied"),
    ]
    assert [e["details"].get("repeat") for e in events(data)] == [None, None, "applied", "applied"]


async def test_a_transaction_is_recorded_when_it_runs_even_if_its_client_has_left(data):
    async with serve(data) as server:
        await server.admin.ask_all([vtp.Multi(), vtp.Set(B, SECRET), vtp.Discard()])
        leaving = await server.memory.login()
        await leaving.ask_all([vtp.Multi(), vtp.Set(OTHER, SECRET), vtp.Set(A, SECRET)])
        leaving.send(vtp.Exec())
        leaving.close()

        async def is_written():
            return await server.admin.ask(vtp.Get(A)) == vtp.Value(SECRET)

        await until(is_written)
    assert changes(data) == ["SET c/a applied"]


@pytest.mark.medium
async def test_refused_writes_are_recorded_on_every_port(data):
    async with serve(data) as server:
        http, ann = await server.user(read="*"), await server.memory.login("ann", PASSWORD)
        redis = await server.redis("ann", PASSWORD)
        await (await server.memory.handshake()).ask(vtp.Set(A, SECRET))
        await ann.ask_all([vtp.Set(A, SECRET), vtp.Multi(), vtp.Del((A,)), vtp.Discard()])
        await redis.ask_all("SET c/a 1", "INCRBYFLOAT c/a 1", "MULTI", "DEL c/a", "EXEC")
        await redis.ask(["EVAL", SET_SCRIPT, 1, A, SECRET])
        await http.ask("PUT kv/c/a", SECRET)
        await http.ask("PUT txn", [operation("delete", "c/a")])
    names = ["SET", "DEL", "SET", "INCRBYFLOAT", "DEL", "EVAL", "KV_PUT", "TXN"]
    assert changes(data) == [f"{name} c/a not_applied SRV-017" for name in names]


async def test_a_flood_of_refused_writes_is_counted(data):
    async with serve(data) as server:
        await server.user()
        await (await server.memory.login("ann", PASSWORD)).ask_all([vtp.Set(A, SECRET)] * 100)
    counts = {e["details"]["opcode"]: e["details"] for e in events(data, "audit_events_suppressed")}
    assert (len(events(data)), counts["key_change"]["count"]) == (60, "40")


@pytest.mark.medium
async def test_evaluated_commands_that_change_nothing_are_not_applied(data):
    async with serve(data) as server:
        redis, other = await server.redis(), await server.redis()
        await redis.ask_all("SET c/a 1", "MSETNX c/a 2", "WATCH c/a")
        await other.ask("SET c/a 3")
        await redis.ask_all("MULTI", "DEL c/a", "EXEC")
        await redis.ask(["EVAL", "return redis.call('GET', KEYS[1])", 1, A])
        await server.client.put("kv/c/a?cas=0", SECRET)
    assert changes(data) == [
        *("SET c/a applied", "MSETNX c/a not_applied", "SET c/a applied"),
        *("DEL c/a not_applied", "KV_PUT c/a not_applied"),
    ]


@pytest.mark.medium
async def test_an_evaluated_transaction_names_the_command_and_error_of_each_key(data):
    def transaction(*commands):
        return "WATCH unmatched", "MULTI", "GET unmatched", *commands, "EXEC"

    async with serve(data) as server:
        redis = await server.redis()
        await redis.ask_all(*transaction("SET c/a x", "SETNX c/a y", "SET c/b x"))
        await redis.ask_all(*transaction("INCR c/a", "SETNX c/b y"))
        *queued, last = transaction("SET c/a y")
        await redis.ask_all(*queued)
        await server.admin.ask(vtp.MaintenanceOn())
        await redis.ask(last)
    assert changes(data) == [
        *("EXEC c/a applied", "SET c/b applied"),
        *("INCR c/a not_applied ENG-015", "SETNX c/b not_applied"),
        f"SET c/a not_applied {vtp.ErrorCode.MAINTENANCE_MODE.code}",
    ]


@pytest.mark.medium
async def test_concurrent_scripts_have_one_record_each_with_their_own_connection(data):
    script = "return redis.call('INCR', KEYS[1])"
    async with serve(data) as server:
        clients = [await server.redis() for _ in range(4)]
        digest = await clients[0].ask(["SCRIPT", "LOAD", script])
        calls = [["EVAL", script, 1, A], ["EVALSHA", digest, 1, OTHER], ["EVALSHA", digest, 1, A]]
        await asyncio.gather(
            *[client.ask_all(*calls * 5) for client in clients],
            server.admin.ask_all([vtp.Incr(A)] * 20),
        )
        assert await clients[0].ask_all("GET c/a", "GET unmatched") == [b"60", b"20"]
    by_connection = {}
    for event in events(data):
        assert event["details"]["result"] == "applied"
        by_connection.setdefault(event["connection_id"], []).append(event["opcode"])
    assert sorted(by_connection.values()) == [["EVAL", "EVALSHA"] * 5] * 4 + [["INCR"] * 20]


def records_by_client(data):
    """Return `changes` for each connection that has any, in the order of their opening."""
    found = {}
    for event, record in zip(events(data), changes(data), strict=True):
        found.setdefault(event["connection_id"], []).append(record)
    return [found[number] for number in sorted(found)]


@pytest.fixture
def atomics(monkeypatch):
    """The ATOMICs that the Redis port submits."""
    submit, submitted = CodecClient.submit, []

    def note(client, command, done):
        if isinstance(command, vtp.Atomic):
            submitted.append(command)
        submit(client, command, done)

    monkeypatch.setattr(CodecClient, "submit", note)
    return submitted


@pytest.mark.medium
@pytest.mark.parametrize("keys", [[A] * 8, [b"c/%d" % n for n in range(8)]], ids=["one", "many"])
async def test_scripts_share_a_commit_and_only_those_that_write_get_records(data, atomics, keys):
    script = "return redis.call(ARGV[1], KEYS[1])"
    async with serve(data) as server:
        clients = [await server.redis() for _ in keys]
        await asyncio.gather(
            *[
                client.ask_all(*[["EVAL", script, 1, key, "INCR" if number % 2 else "GET"]] * 3)
                for number, (client, key) in enumerate(zip(clients, keys, strict=True))
            ]
        )
    assert len(atomics) <= 2
    assert records_by_client(data) == [[f"EVAL {key.decode()} applied"] * 3 for key in keys[1::2]]
    numbers = sorted({event["connection_id"] for event in events(data)})
    assert [number - numbers[0] for number in numbers] == [0, 2, 4, 6]


@pytest.mark.medium
async def test_each_command_of_a_pipeline_has_its_own_result_in_a_shared_commit(data, atomics):
    cases = [
        (["EVAL", "return 1", 1, A], None),
        ("SET c/a x NX", "SET c/a applied"),
        ("SET c/a y NX", "SET c/a not_applied"),
        ("INCR c/a", "INCR c/a not_applied ENG-015"),
        (["EVAL", "return redis.call('EXPIRE', KEYS[1], 9)", 2, A, B], "EVAL c/a applied"),
        ("GET c/a", None),
        (["EVAL", "return redis.call('DEL', KEYS[1])", 1, A], "EVAL c/a applied"),
        ("DEL c/a", "DEL c/a not_applied"),
        ("APPEND c/b x", "APPEND c/b applied"),
    ]
    async with serve(data) as server:
        await (await server.redis()).ask_all(*[command for command, _ in cases])
    assert len(atomics) == 1
    expected = [record for _, record in cases if record]
    assert changes(data) == sorted(expected, key=lambda record: "not_applied" in record)


@pytest.mark.medium
async def test_watched_transactions_share_a_commit(data, atomics):
    async with serve(data) as server:
        clients = [await server.redis() for _ in range(3)]
        for client, key in zip(clients, "aab", strict=True):
            await client.ask_all(f"WATCH c/{key}", "MULTI", f"INCR c/{key}", f"EXPIRE c/{key} 9")
        await asyncio.gather(*[client.ask("EXEC") for client in clients])
    assert len(atomics) == 1
    results = ("a applied", "a not_applied", "b applied")
    assert records_by_client(data) == [[f"EXEC c/{result}"] for result in results]


@pytest.mark.medium
async def test_each_script_of_a_commit_with_an_unknown_outcome_has_one_record(data, atomics):
    async def lose(keys, change):
        await WholeEngine.transact(engine, keys, change)
        raise OutcomeUnknownError("lost")

    engine, options = WholeEngine(), {"data_engine": "in-memory", "data_engine_url": "unused"}
    settings = Settings(audit_keys="c/*", listen="resp=127.0.0.1:0", disable_auth=True, **options)
    async with serve_in_memory(data.parent, settings, extra_plugins=[engine]) as server:
        clients, engine.transact = [RespClient(*server.open_stream("resp")) for _ in "abc"], lose
        await asyncio.gather(*[each.ask(["EVAL", SET_SCRIPT, 1, A, 1]) for each in clients])
    code = vtp.ErrorCode.ENGINE_UNAVAILABLE.code
    assert (len(atomics), records_by_client(data)) == (1, [[f"EVAL c/a unknown {code}"]] * 3)


async def test_deletions_of_a_prefix_or_a_database_name_each_key(data):
    async with serve(data) as server:
        await store(server.admin, A, B, b"@db1/c/a", OTHER)
        await server.client.ask("DELETE kv/c?recurse")
        await (await server.redis()).ask_all("SELECT 1", "FLUSHDB")
    assert changes(data)[3:] == [
        *("KV_DELETE c/a applied", "KV_DELETE c/b applied"),
        "FLUSHDB @db1/c/a applied",
    ]


async def test_locks_and_sessions_of_the_http_port_name_the_stored_keys(data):
    async with serve(data) as server:
        session = await server.client.session(Behavior="delete", LockDelay="0s")
        assert await server.client.put(f"kv/c/a?acquire={session}", SECRET)
        await server.client.put(f"session/destroy/{session}")
    assert [record for record in changes(data) if "␛" not in record] == [
        "KV_PUT c/a applied",
        "SESSION_DESTROY c/a applied",
    ]
    assert "KV_PUT c/a␛lock applied" in changes(data)


@pytest.mark.medium
async def test_only_the_node_of_the_client_records_a_forwarded_write(tmp_path):
    settings = {"follower_mode": "serve", "disable_auth": False, "audit_keys": PATTERNS}
    async with LocalCluster(tmp_path, **settings) as cluster:
        leader, follower, third = await cluster.roles()
        await follower.client.ask_all([vtp.Set(A, SECRET), vtp.Get(A), vtp.SetNx(A, SECRET)])
    assert changes(follower.settings.data_dir) == ["SET c/a applied", "SETNX c/a not_applied"]
    assert events(follower.settings.data_dir)[0]["username"] == "vaylix"
    assert changes(leader.settings.data_dir) == changes(third.settings.data_dir) == []


@pytest.mark.medium
async def test_a_write_that_the_client_recovers_stays_unknown(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, replication_ack_timeout_ms=800, audit_keys="c/*") as cluster:
        nodes = await cluster.roles()
        addresses = ",".join(f"127.0.0.1:{node.settings.port}" for node in nodes)
        async with await connect(f"vaylix://{addresses}?auth=false") as client:
            assert await client.incr(A) == 1
            # The followers get the write, and commit it under their next leader.
            lose_messages(monkeypatch, nodes[0], lambda _: True)
            assert await client.incr(A) == 2
    found = [record for node in nodes for record in changes(node.settings.data_dir)]
    assert found == ["ADD c/a applied", "ADD c/a unknown SRV-035"]


async def test_any_key_stays_one_line_of_text(data):
    keys = ["c/\n{}\r\x1b[2J\x00", "c/\x7f\x85\x9b\u2028", "c/[b]é", "c/" + "é" * 999]
    async with serve(data, max_key_bytes=2000) as server:
        await store(server.admin, *[key.encode() for key in keys])
        await (await server.redis()).ask(["SET", b"c/\xff", SECRET])
    assert (data / "audit.log").read_text().replace("\n", "").isprintable()
    details = [event["details"] for event in events(data)]
    shown = [keys[0], r"c/\u007f\u0085\u009b\u2028", keys[2], keys[3][:513], "c/␛ff"]
    assert [each["key"] for each in details] == shown
    assert details[3]["key_bytes"] == "2000"


async def test_writes_wait_for_the_audit_log_instead_of_overflowing_its_queue(data, monkeypatch):
    monkeypatch.setattr(trail, "WAITING_EVENTS_MAX", 64)
    monkeypatch.setattr(trail, "GATHER_SECONDS", 0.001)
    monkeypatch.setattr(trail, "STALLED_SECONDS", inf)
    async with serve(data) as server:
        await asyncio.gather(
            server.admin.ask_all([vtp.Incr(A)] * 200),
            server.client.put("kv/c/b", SECRET),
        )
    assert Counter(changes(data)) == {"INCR c/a applied": 200, "KV_PUT c/b applied": 1}


async def test_no_write_waits_for_a_stalled_audit_log(data, monkeypatch):
    monkeypatch.setattr(trail, "WAITING_EVENTS_MAX", 64)
    monkeypatch.setattr(trail, "GATHER_SECONDS", 3600)
    monkeypatch.setattr(trail, "STALLED_SECONDS", 0)
    async with serve(data) as server:
        await server.admin.ask_all([vtp.Incr(A)] * 20)
    assert changes(data) == ["INCR c/a applied"] * 20


async def test_records_of_one_request_beyond_the_queue_are_counted_as_lost(data, monkeypatch):
    monkeypatch.setattr(trail, "WAITING_EVENTS_MAX", 16)
    async with serve(data) as server:
        await server.fill("c/", 250)
    lost_count = sum(int(e["details"]["count"]) for e in events(data, "audit_events_lost"))
    assert lost_count > 0
    assert len(events(data)) + lost_count == 250


async def test_the_policy_block_refuses_only_writes_that_it_cannot_record(data):
    log, moved = data / "audit.log", data.parent / "moved"
    async with serve(data, audit_fail_policy="block") as server:
        admin, redis = server.admin, await server.redis()
        await server.client.put("kv/exact")
        log.rename(moved)
        await admin.ask(vtp.UnlockUser("ann"))

        async def has_failed():
            return "audit_failed" in str(await admin.ask(vtp.Health()))

        await until(has_failed)
        assert (await admin.ask(vtp.Set(A, SECRET))).code == "SRV-004"
        assert (await server.client.ask("PUT kv/c/a", SECRET)).status == 500
        assert await admin.ask_all([vtp.Set(OTHER, b""), vtp.Get(A)]) == [vtp.Ok(), vtp.NotFound()]
        scripts = [["EVAL", SET_SCRIPT, 1, key, SECRET] for key in (OTHER, A, OTHER)]
        replies = await redis.ask_all(*scripts)
        assert [reply == "OK" for reply in replies] == [True, False, True]
        moved.rename(log)


async def test_info_lists_the_patterns(tmp_path):
    for given, shown in ((None, b""), ("a/*, b,a/*", b"a/*,b")):
        async with serve_in_memory(tmp_path, Settings(audit_keys=given)) as server:
            info = await (await server.login()).ask(vtp.Info())
            assert dict(info.pairs)[b"runtime.audit_keys"] == shown


@pytest.mark.parametrize(
    ("patterns", "error"),
    [("a/*,", "empty pattern"), ("a/*/b/*", "several"), ("a/", r"write 'a/\*'")],
)
def test_a_mistaken_pattern_is_refused(patterns, error):
    with pytest.raises(SettingsError, match=error):
        Settings(audit_keys=patterns)


async def test_a_server_without_an_audit_log_refuses_the_setting(tmp_path):
    with pytest.raises(SettingsError, match=r"--audit-keys .* no audit log"):
        async with serve_in_memory(tmp_path, Settings(audit_keys="*", storage_backend="memory")):
            pass
