"""EVAL and SCRIPT over the wire: beside a real Valkey, and where Vaylix differs."""

from __future__ import annotations

import asyncio
import hashlib
import json

import pytest

from support.resp import Failure, login_with, serve_resp, serve_valkey
from vaylix_protocol import ErrorCode, Ok
from vaylix_protocol.grammar import parse_command
from vaylix_resp._scripts.process import WorkerProcess

INCR = "return redis.call('incr', KEYS[1])"
INCR_SHA = hashlib.sha1(INCR.encode()).hexdigest()

# Each runs with the keys `a` and `b` and two arguments, on what those before it have left.
SCRIPTS = r"""
return
return 1, 2
return {3.99, -3.99, 2^53, '', 'a\0\r\n', true, false, {}, {{1}}, nil, 7}
return {KEYS, ARGV, #KEYS, _VERSION}
return {1, type, x = 2}
return setmetatable({}, {__index = function() return 1 end})
return {ok = 'fine\r\nstill'}
return {err = 'MINE is bad'}
return {1, {err = 'INNER one'}, {ok = 'OK'}, {ok = 1}}
return {{double = 3.25}, {double = 3}, {map = {a = 1}}, {set = {a = true}}}
return {{big_number = '123456789012345678901'}, {verbatim_string = {format = 'txt', string = 'hi'}}}
redis.setresp(3) return {true, false, type(redis.call('get', KEYS[1]))}
return {true, false, type(redis.call('get', KEYS[1]))}
redis.setresp(4)
return redis.call('set', KEYS[1], ARGV[1])
return redis.call('SET', KEYS[1], ARGV[1], 'NX')
return {redis.call('mget', KEYS[2], KEYS[1]), server.call('type', KEYS[1]).ok}
redis.setresp(3) return redis.call('mget', KEYS[1], KEYS[2], KEYS[1])
return redis.call('incr', KEYS[1])
return {redis.pcall('incr', KEYS[1]).err}
return {pcall(redis.call, 'incr', KEYS[1])}
return {pcall(error, 'text')}
return {xpcall(function() error('a', 0) end, function(text) return text .. 'b' end)}
redis.call('set', KEYS[2], 'kept') redis.call('incr', KEYS[2])
redis.call('append', KEYS[2], ' too') error('late')
redis.call('mset', KEYS[1], 0.1, KEYS[2], 1e15)
redis.call('mset', KEYS[1], -7, KEYS[2], 1/3)
redis.call('pexpireat', KEYS[1], 4102444800000) return redis.call('incrby', KEYS[1], ARGV[2])
redis.call('rename', KEYS[1], KEYS[2])
return redis.call('persist', KEYS[2])
redis.call('set', KEYS[1], 1, 'exat', 4102444800) redis.call('del', KEYS[2])
return {redis.call('ping'), redis.call('echo', 5), #redis.call('time')}
return redis.call()
return redis.call('get')
return redis.call('get', {})
return redis.call('nothing')
return redis.call('multi')
return redis.error_reply('MINE is bad')
return {redis.error_reply('word').err, redis.error_reply('-A b').err, redis.error_reply(1).err}
return redis.status_reply('FINE')
error({err = 'MINE is bad'})
error({})
error()
return nothing
global = 1
return (
return {redis.sha1hex(''), redis.sha1hex(12)}
redis.log(redis.LOG_WARNING, 'text') return redis.replicate_commands()
return {redis.REDIS_VERSION, redis.REDIS_VERSION_NUM, redis.REPL_ALL, redis.REPL_REPLICA}
redis.set_repl(redis.REPL_NONE) redis.set_repl(redis.REPL_ALL) return redis.call('del', KEYS[1])
return redis.set_repl()
return redis.set_repl(4)
return redis.set_repl(-1)
math.randomseed(1) return math.random(5, 5)
return {('%5.2f'):format(1/3), table.concat({1, 2}, '-'), tostring(1e15), math.floor(-0.5)}
return cjson.encode({1, 'a/"\n\0\127\195\188', 1.5, 1e20, true, cjson.null, {}, {k = {1}}})
return {cjson.encode({[2] = 1}), cjson.encode({[0] = 1}), cjson.encode(nil)}
return cjson.encode({[100] = 1})
return cjson.encode(0/0)
return cjson.encode(type)
return cjson.decode(' [1, -2.5e1, "\\u00fc\\u20ac\\ud83d\\ude00\\n\\/", true, false, null, [], 2] ')
return {cjson.decode('{"a": {"b": [7]}, "c": 1}').a.b, cjson.decode('null') == cjson.null}
return cjson.decode('[1,]')
return cjson.decode('{"a" 1}')
return cjson.decode('"\\ud83d"')
return cjson.decode('1 2')
return cjson.decode('')
""".strip().splitlines()

COMMANDS = [
    *(
        ["EVALSHA", INCR_SHA, 1, "n"],
        ["SCRIPT", "LOAD", INCR],
        ["EVALSHA", INCR_SHA.upper(), 1, "n"],
    ),
    *(["EVALSHA_RO", INCR_SHA, 1, "n"], ["EVAL_RO", "return redis.call('get', KEYS[1])", 1, "n"]),
    *(
        ["SCRIPT", "EXISTS", INCR_SHA, "other"],
        "SCRIPT FLUSH ASYNC",
        ["SCRIPT", "EXISTS", INCR_SHA],
    ),
    *(["EVAL", INCR, 1, "n"], ["EVALSHA", INCR_SHA, 1, "n"], "SCRIPT FLUSH", "SCRIPT KILL"),
    *("SCRIPT LOAD (", ["SCRIPT", "EXISTS", hashlib.sha1(b"(").hexdigest()]),
    *("EVAL return", "EVAL return x", "EVAL return -1", "EVAL return 1", "SCRIPT", "SCRIPT X"),
    *("SCRIPT FLUSH X", "SCRIPT EXISTS", ["EVAL", f"#!lua\n{INCR}", 1, "n"]),
    *(["EVAL", f"#!lua flags=no-writes\n{INCR}", 1, "n"], ["EVAL", "#!lua flags=x\nreturn", 0]),
    *("MULTI", ["SCRIPT", "LOAD", INCR], "INCR n", ["EVALSHA", INCR_SHA, 1, "n"], "GET n"),
    *("EVALSHA unknown 0", "EVAL error() 0", "EVAL return -1", "EXEC"),
    *("MULTI", "INCR n", "EVAL return", "EXEC", "GET n"),
]


def comparable(reply):
    if isinstance(reply, list):
        return [comparable(item) for item in reply]
    return Failure(reply.word) if isinstance(reply, Failure) else reply


@pytest.mark.medium
@pytest.mark.parametrize("version", [2, 3])
async def test_scripts_reply_and_write_as_in_valkey(tmp_path, version):
    async with serve_valkey() as valkey, serve_resp(tmp_path) as server:
        ours, theirs = await server.login(), await valkey.connect()
        for client in (ours, theirs):
            await client.ask(["HELLO", version])
        state = ("MGET a b", "PEXPIRETIME a", "PEXPIRETIME b")
        for command in [*(["EVAL", each, 2, "a", "b", "x", 5] for each in SCRIPTS), *COMMANDS]:
            commands = (command, *state) if "a" in command[3:4] else (command,)
            replies = [await client.ask_all(*commands) for client in (ours, theirs)]
            assert comparable(replies[0]) == comparable(replies[1]), (command, replies)


@pytest.mark.medium
async def test_scripts_pass_numbers_to_commands_in_the_notation_of_valkey(tmp_path):
    source = """local texts = {}
        for _, text in ipairs(ARGV) do
            local number = tonumber(text)
            texts[#texts + 1] = {redis.call('echo', number), {double = number}}
        end
        return texts"""
    # Valkey prints a needless digit for a few other numbers, such as 1e23.
    numbers = [
        *(
            f"{digits}e{power}"
            for digits in (1, -15, 12345, 1234567891)
            for power in range(-18, 10)
        ),
        *(1 / 3, 1 / 3000, 0.1 + 0.2, 2**62, 2**62 + 1024, 2**70, 2**80, 1e19, 1e100, 5e-324),
        *("inf", "-inf", 12345.125, 315000000.1234567, 10000.0000001, 1e14 + 0.5),
    ]
    async with serve_valkey() as valkey, serve_resp(tmp_path) as server:
        command = ["EVAL", source, 0, *map(str, numbers)]
        expected = await (await valkey.connect()).ask(command)
        assert len(expected) == len(numbers)
        assert await (await server.login()).ask(command) == expected


@pytest.mark.medium
async def test_scripts_of_many_clients_on_one_key_each_run_once(tmp_path):
    async with serve_resp(tmp_path) as server:
        clients = [await server.login() for _ in range(10)]
        commands = [["EVAL", INCR, 1, "n"], "INCR n"] * 10
        replies = await asyncio.gather(*(client.ask_all(*commands) for client in clients))
        assert sorted(count for each in replies for count in each) == list(range(1, 201))


async def test_jobs_of_several_queues_on_busy_keys_all_succeed(tmp_path):
    both = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])"
    commands = [["EVAL", both, 2, "a", "b"], "INCRBYFLOAT a 1", ["EVAL", INCR, 1, "b"]]

    async def repeat(client, command):
        for _ in range(10):
            assert not isinstance(await client.ask(command), Failure)

    async with serve_resp(tmp_path, replication_ack_timeout_ms=100_000) as server:
        ann = await login_with(server, read="*", write="*")
        clients = [ann, await server.login(), await server.login()]
        await asyncio.gather(*map(repeat, clients, commands))
        assert await ann.ask("MGET a b") == [b"20", b"20"]


@pytest.mark.medium
async def test_an_endless_script_delays_no_request_for_another_key(tmp_path):
    async with serve_resp(tmp_path) as server:
        looping, other = await server.login(), await server.login()
        await looping.ask("EVAL return 0")
        looping.send(["EVAL", "redis.call('set', KEYS[1], 1) while true do end", 1, "a"])
        assert await other.ask_all("APPEND b x", "GET a") == [1, None]
        assert "more than 1 s" in (await looping.receive()).text
        assert await looping.ask(["EVAL", INCR, 1, "a"]) == 1


async def test_scripts_that_break_a_limit_fail_no_other_script_of_their_batch(tmp_path):
    write = "redis.call('incr', KEYS[1]) "
    sources = [write + "x = 1", write + "local s = 'x' while true do s = s .. s end"]
    async with serve_resp(tmp_path) as server:
        sources = [INCR, sources[0], INCR, sources[1], INCR]
        clients = [await server.login() for _ in sources]
        asked = [each.ask(["EVAL", s, 1, "n"]) for each, s in zip(clients, sources, strict=True)]
        replies = await asyncio.gather(*asked)
        assert sorted(replies[::2]) == [1, 2, 3]
        assert "readonly table" in replies[1].text
        assert await clients[0].ask("GET n") == b"3"


async def test_a_script_that_is_evaluated_again_counts_as_a_conflict(tmp_path, monkeypatch):
    send = WorkerProcess.send

    async def disturbed(*arguments):
        monkeypatch.undo()
        await other.ask("SET n 5")
        await send(*arguments)

    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        monkeypatch.setattr(WorkerProcess, "send", disturbed)
        assert await client.ask(["EVAL", INCR, 1, "n"]) == 6
        assert server.memory.server.services.metrics.atomic_conflicts == 1


@pytest.mark.medium
async def test_a_script_has_the_permissions_of_its_user(tmp_path):
    async with serve_resp(tmp_path) as server:
        manager = await server.memory.login()
        for line in (
            "create role reader",
            "grant permission read on public:* to reader",
            "create user ann password long-secret-42",
            "grant role reader to ann",
        ):
            assert await manager.ask(parse_command(line)) == Ok()
        admin, ann = await server.login(), await server.login("ann", "long-secret-42")
        await admin.ask("MSET public:a 1 secret 2")
        read = "return redis.call('get', KEYS[1])"
        assert await ann.ask(["EVAL", read, 1, "public:a"]) == b"1"
        assert (await ann.ask(["EVAL", INCR, 1, "public:a"])).word == "NOPERM"
        assert (await ann.ask(["EVAL", read, 1, "secret"])).word == "NOPERM"
        assert (await server.connect().ask("EVAL return 0")).word == "NOAUTH"
        assert await admin.ask("GET public:a") == b"1"


@pytest.mark.medium
async def test_a_script_that_wrote_is_audited_as_executed_whatever_it_replies(tmp_path):
    path = tmp_path / "audit.log"
    fail = "return {err = 'NOPERM no [SRV-017]'}"
    async with serve_resp(tmp_path, audit_log_path=path, audit_commands=True) as server:
        client = await server.login()
        for source in (f"redis.call('set', KEYS[1], 1) {fail}", fail):
            assert await client.ask(["EVAL", source, 1, "a"]) == Failure("NOPERM no [SRV-017]")
    events = [json.loads(line) for line in path.read_text().splitlines() if "EVAL" in line]
    codes = [event["error_code"] for event in events if event["event_type"] == "command"]
    assert codes == [None, ErrorCode.INVALID_OPTION.code]


@pytest.mark.medium
@pytest.mark.parametrize("database", [0, 3])
async def test_a_script_sees_the_keys_of_its_database_by_the_names_of_its_client(
    tmp_path, database
):
    names = [b"plain", b"\xac\xed", b"@db1/a", "\u241b".encode(), b""]
    source = """for index, name in ipairs(ARGV) do redis.call('set', name, index) end
        return {KEYS, redis.call('mget', unpack(KEYS))}"""
    values = [b"%d" % (index + 1) for index in range(len(names))]
    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        await client.ask(["SELECT", database])
        await other.ask("SELECT 1")
        assert await client.ask(["EVAL", source, len(names), *names, *names]) == [names, values]
        assert await client.ask(["MGET", *names]) == values
        assert await other.ask(["EXISTS", "a", *names]) == 0
        moved = await client.ask(["EVAL", "return redis.call('move', KEYS[1], 1)", 1, "plain"])
        assert "key 'plain' was not declared" in moved.text
        error = await client.ask(["EVAL", "return redis.call('get', '@db1/b')", 1, "b"])
        assert "key '@db1/b' was not declared" in error.text


@pytest.mark.medium
async def test_a_script_may_declare_and_read_as_many_keys_as_a_command(tmp_path):
    source = """for _, key in ipairs(KEYS) do
            redis.call('get', key) redis.call('ttl', key) redis.call('exists', key)
        end
        return #KEYS"""
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await client.ask(["EVAL", source, 3000, *range(3000)]) == 3000
        assert await client.ask(["EVAL", "return #KEYS", 10_000, *range(10_000)]) == 10_000
        refusal = await client.ask(["EVAL", source, 10_001, *[0] * 10_001])
        assert "--max-keys-per-batch" in refusal.text


async def test_script_exists_takes_as_many_digests_as_the_cache_has_scripts(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await client.ask(["SCRIPT", "EXISTS", *range(10_000)]) == [0] * 10_000
        assert "at most" in (await client.ask(["SCRIPT", "EXISTS", *range(10_001)])).text


@pytest.mark.medium
async def test_large_values_pass_through_a_script(tmp_path):
    value = bytes(range(256)) * 4096
    source = "return {redis.call('getset', KEYS[1], ARGV[1]), ARGV[1]}"
    async with serve_resp(tmp_path) as server:
        clients = [await server.login() for _ in range(3)]
        await clients[0].ask(["SET", "a", value])
        asked = (client.ask(["EVAL", source, 1, "a", value]) for client in clients)
        assert await asyncio.gather(*asked) == [[value, value]] * 3


async def test_scripts_can_be_disabled(tmp_path):
    async with serve_resp(tmp_path, protocol_options="resp-scripts=off") as server:
        client = await server.login()
        for reply in await client.ask_all("EVAL return 0", "EVALSHA x 0", "SCRIPT LOAD return"):
            assert "--resp-scripts" in reply.text


@pytest.mark.medium
async def test_a_script_without_keys_meets_the_rate_limit(tmp_path):
    async with serve_resp(tmp_path, requests_per_second=1, request_burst=2) as server:
        client = await server.login()
        assert await client.ask("EVAL return 0") is None
        # Far more than the tokens that arrive meanwhile.
        replies = [await client.ask("EVAL return 0") for _ in range(50)]
        assert ErrorCode.RATE_LIMITED.code in next(filter(None, replies)).text
