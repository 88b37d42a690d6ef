"""What the comparison with Valkey cannot show of hashes: size, grants, upgrades and contention."""

import asyncio
import random
from contextlib import closing
from functools import partial

import pytest

from support.resp import NULL_ARRAY, RespServer, login_with, serve_resp, serve_valkey, words_of
from support.resp_random import compare
from vaylix_protocol import Ok, SetTyped
from vaylix_protocol.hashes import KIND, Hash, decode_hash, encode_hash
from vaylix_resp._commands._hash import hash_of
from vaylix_server import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory

# More than a direct command may name.
FIELDS = {b"field:%d" % number: b"%d" % number for number in range(1100)}
ON_ENGINE = Settings(listen="resp=127.0.0.1:0", data_engine="in-memory", data_engine_url="unused")
FILL = ["HSET", "h", *(word for pair in FIELDS.items() for word in pair)]


def in_script(command):
    words = command.split()
    return ["EVAL", "return redis.call(unpack(ARGV))", 1, words[1], *words]


def as_dict(words):
    return dict(zip(words[::2], words[1::2], strict=True))


@pytest.mark.medium
async def test_a_large_hash_is_listed_whole_in_both_protocols_in_scripts_and_after_a_restart(
    tmp_path,
):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await client.ask_all(FILL, "PEXPIREAT h 9000000000000") == [1100, 1]
        assert await client.ask_all(in_script("HSET h x 1"), in_script("HDEL h x")) == [1, 1]
        assert as_dict(await client.ask(in_script("HGETALL h"))) == FIELDS
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        assert await client.ask_all("HLEN h", "PEXPIRETIME h") == [1100, 9000000000000]
        assert as_dict(await client.ask("HGETALL h")) == FIELDS
        assert dict(zip(*await client.ask_all("HKEYS h", "HVALS h"), strict=True)) == FIELDS
        assert await client.ask("MEMORY USAGE h") > len(encode_hash(FIELDS))
        replies = await client.ask_all(
            "HELLO 3", "MULTI", "HGETALL h", ["HDEL", "h", *FIELDS], "TYPE h", "EXEC"
        )
        assert replies[-1] == [FIELDS, 1100, "none"]


async def test_hscan_returns_each_lasting_field_while_others_come_and_go(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask(FILL)
        cursor, found = 0, {}
        while cursor != b"0":
            cursor, page = await client.ask(["HSCAN", "h", cursor, "MATCH", "field:*"])
            assert len(page) <= 2 * (10 + 128)
            found |= as_dict(page)
            new = [b"%b/%d" % (cursor, number) for number in range(200)]
            await client.ask_all(["HDEL", "h", "none", *page[::2]], ["HSET", "h", *new])
        assert found == FIELDS


async def test_the_work_of_one_hscan_is_bounded(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all(["HSET", "h", *range(5000)], ["HSET", "long", "x" * 2**20, 1])
        _, names = await client.ask("HSCAN h 0 COUNT 1000000 NOVALUES")
        assert 2048 <= len(names) < 2048 + 128
        assert await client.ask(["HSCAN", "long", 0, "MATCH", "y" * 32]) == [b"0", []]
        assert "shorten it" in (await client.ask(["HSCAN", "long", 0, "MATCH", "y" * 33])).text


@pytest.mark.medium
async def test_other_clients_are_served_while_a_large_hash_is_listed(tmp_path, monkeypatch):
    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        await client.ask(["HSET", "h", *range(40_000)])
        # Each page then ends a time slice, however fast the machine is.
        monkeypatch.setattr("vaylix_resp._jobs.evaluation.SLICE_SECONDS", 0.0)
        client.send("HGETALL h")
        head, served = asyncio.create_task(client.reader.readline()), 0
        while not head.done():
            served += await other.ask("PING") == "PONG"
        assert head.result() == b"*40000\r\n"
        assert served > 30


@pytest.mark.medium
async def test_a_hash_may_fill_the_limit_of_a_value_and_a_write_beyond_it_changes_nothing(tmp_path):
    async with serve_resp(tmp_path, max_value_bytes=len(encode_hash(FIELDS))) as server:
        client = await server.login()
        assert await client.ask(FILL) == 1100
        for command in ("HSET h field:1 x field:2 xx", "HINCRBY h field:9 1", "HSETNX h new 1"):
            for refusal in await client.ask_all(command, in_script(command)):
                assert "hash exceeds maximum allowed size" in refusal.text
                assert "--max-value-bytes" in refusal.text
        assert as_dict(await client.ask("HGETALL h")) == FIELDS


async def test_at_the_memory_limit_a_hash_can_only_shrink(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask("HSET h a 1 b 2 c 3")
        server.memory.server.services.memory.is_full = True
        assert await client.ask("HDEL h a") == 1
        for command in ("HSET h d 4", "HSET new a 1", "COPY h new"):
            assert (await client.ask(command)).word == "OOM"
        assert await client.ask_all("MULTI", "HDEL h b", "EXEC") == ["OK", "QUEUED", [1]]
        assert await client.ask_all("HDEL h c", "DBSIZE") == [1, 0]


async def test_at_the_memory_limit_keys_can_be_renamed_and_scripts_delete_fields(tmp_path):
    def script(*calls):
        return ["EVAL", " ".join(f"redis.call({each})" for each in calls), 3, "h", "s", "t"]

    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all("HSET old a 1 b 2 c 3", "SET k0 v PX 100000")
        server.memory.server.services.memory.is_full = True
        renames = ["RENAME old h", *(f"RENAME k{n} k{n + 1}" for n in range(200))]
        assert await client.ask_all(*renames) == ["OK"] * len(renames)
        assert await client.ask("RENAMENX k200 s") == 1
        await client.ask(script("'hdel', 'h', 'a'"))
        assert await client.ask("HLEN h") == 2
        await client.ask(script("'hdel', 'h', 'b'", "'rename', 's', 't'"))
        for growing in ("'hset', 'h', 'd', '4'", "'copy', 'h', 's'"):
            assert (await client.ask(script(growing))).word == "OOM"
        assert await client.ask_all("HGETALL h", "GET t", "DBSIZE") == [[b"c", b"3"], b"v", 2]
        assert await client.ask("PTTL t") > 0


async def test_a_script_may_rename_more_keys_than_an_atomic_has_commands(tmp_path):
    async with serve_resp(tmp_path, max_transaction_queue_len=4) as server:
        client = await server.login()
        await client.ask("SET k0 v")
        script = "for n = 1, 9 do redis.call('rename', KEYS[n], KEYS[n + 1]) end return 1"
        assert await client.ask(["EVAL", script, 10, *(f"k{n}" for n in range(10))]) == 1
        assert await client.ask_all("GET k9", "DBSIZE") == [b"v", 1]


async def test_no_limit_counts_the_writes_to_keys_that_a_script_deletes(tmp_path):
    def script(call):
        text = f"for _, k in ipairs(KEYS) do redis.call({call}) redis.call('del', k) end return 1"
        return ["EVAL", text, 10, *(f"k{n}" for n in range(10))]

    async with serve_resp(tmp_path, max_transaction_queue_len=4) as server:
        client = await server.login()
        assert await client.ask(script("'hset', k, 'f', 'v'")) == 1
        await client.ask("SET k0 v")
        server.memory.server.services.memory.is_full = True
        assert await client.ask_all(script("'expire', k, 100"), "DBSIZE") == [1, 0]


async def test_the_log_gets_the_last_values_of_deleted_keys_up_to_a_mebibyte(tmp_path):
    script = "for _, k in ipairs(KEYS) do redis.call('set', k, ARGV[1]) redis.call('del', k) end"
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask(["EVAL", script, 4, *"abcd", random.Random(0).randbytes(2**19)])
        size = sum(len(path.read_bytes().rstrip(b"\0")) for path in tmp_path.rglob("wal/*"))
        assert 2**20 < size < 2**20 + 2**18


async def test_a_string_with_the_bytes_of_a_hash_stays_a_string(tmp_path):
    async with serve_resp(tmp_path) as server:
        client, value = await server.login(), encode_hash({b"f": b"v"})
        await client.ask_all(["SET", "s", value], "HSET h f v")
        for refusal in await client.ask_all("HGET s f", "GET h", ["DELIFEQ", "h", value]):
            assert refusal.word == "WRONGTYPE"
        assert await client.ask_all("MGET s h", "HGET h f") == [[value, None], b"v"]


def test_a_hash_equals_a_dict_while_its_pages_split_and_vanish():
    chance, stored, model = random.Random(0), hash_of(None), {}
    # The last two have the same CRC-32.
    names = [*(b"%d" % number for number in range(600)), b"plumless", b"buckeroo"]
    for value in [b"v", b"", b"x" * 300, None] * 8 + [None] * 30 + [b"w"] * 5:
        changes = dict.fromkeys(chance.sample(names, chance.choice([1, 40, 400])), value)
        before, model = model, {k: v for k, v in (model | changes).items() if v is not None}
        edit = stored.updated if value is None else partial(stored.with_fields, bytes_max=50_000)
        earlier, (stored, gained) = stored, edit(changes)
        assert (earlier.fields.count(), gained) == (len(before), len(model) - len(before))
        assert [*map(stored.fields.get, names)] == [model.get(name) for name in names]
        assert (decode_hash(stored.value) if stored.size else {}) == model
        assert not model or len(stored.value) <= stored.size
        assert max(map(len, stored.pages())) <= 2 * 128


def test_a_page_that_an_import_has_packed_is_divided_by_its_first_accesses():
    *_, packed = Hash(encode_hash(FIELDS)).compactions()
    stored = hash_of(packed)
    assert [len(page) for page in stored.pages()] == [2 * len(FIELDS)]
    assert [*map(stored.fields.get, FIELDS)] == [*FIELDS.values()]
    assert max(map(len, stored.pages())) <= 2 * 128
    assert stored.value == packed
    edited, _ = hash_of(packed).updated({b"field:1": None})
    assert [*map(edited.fields.get, FIELDS)].count(None) == 1
    assert len(edited.value) <= edited.size
    assert decode_hash(edited.value) | {b"field:1": b"1"} == FIELDS


async def test_many_fields_of_a_hash_at_its_limit_can_be_overwritten(tmp_path):
    grown, _ = hash_of(None).updated(FIELDS)
    assert len(grown.value) < len(encode_hash(FIELDS))
    async with serve_resp(tmp_path, max_value_bytes=len(grown.value)) as server:
        assert await (await server.memory.login()).ask(SetTyped(b"h", grown.value, KIND)) == Ok()
        assert await (await server.login()).ask(FILL) == 0


def test_the_size_of_a_hash_does_not_grow_with_edits_that_keep_it():
    stored, _ = hash_of(None).updated({b"f": b"0" * 1000})
    size = stored.size
    for number in range(100):
        stored, _ = stored.updated({b"f": b"%01000d" % number, b"absent": None})
    assert stored.size == size


async def test_a_hash_that_has_grown_field_by_field_can_be_stored_over_vtp2(tmp_path):
    grown = hash_of(None)
    for name, value in FIELDS.items():
        grown, _ = grown.updated({name: value})
    async with serve_resp(tmp_path) as server:
        assert await (await server.memory.login()).ask(SetTyped(b"h", grown.value, KIND)) == Ok()
        assert as_dict(await (await server.login()).ask("HGETALL h")) == FIELDS


async def test_scan_selects_by_type_within_a_database(tmp_path):
    async with serve_resp(tmp_path, max_keys_per_batch=2) as server:
        client = await server.login()
        await client.ask_all("HSET other f v", "SELECT 3", "MSET a 1 b 2", ["HSET", b"\xff", 1, 2])
        for kind, keys in {"hash": [b"\xff"], "STRING": [b"a", b"b"], "list": []}.items():
            cursor, found = await client.ask(f"SCAN 0 COUNT 4096 TYPE {kind}")
            assert (cursor, sorted(found)) == (b"0", keys)


@pytest.mark.medium
async def test_grants_apply_to_the_key_of_a_hash_and_not_to_its_fields(tmp_path):
    reads = ["HGET {} f", "HMGET {} f g", "HEXISTS {} f", "HSTRLEN {} f", "HSCAN {} 0"]
    reads += ["HLEN {}", "HGETALL {}", "HKEYS {}", "HVALS {}"]
    writes = ["HSET {} f 1", "HMSET {} f 1", "HSETNX {} f 1", "HINCRBY {} f 1"]
    writes += ["HINCRBYFLOAT {} f 1", "HDEL {} f g"]
    async with serve_resp(tmp_path) as server:
        client = await login_with(server, read="r*", write="rw*")
        for command in reads + writes:
            allowed, denied = map(command.format, ("r", "x") if command in reads else ("rw", "r"))
            replies = await client.ask_all(allowed, in_script(allowed), denied, in_script(denied))
            words = [getattr(reply, "word", None) for reply in replies]
            assert words == [None, None, "NOPERM", "NOPERM"], command


async def test_only_a_write_to_a_watched_hash_fails_the_transaction(tmp_path):
    async with serve_resp(tmp_path) as server:
        client, other = await server.login(), await server.login()
        for change, result in [
            ("HSET h f 1", NULL_ARRAY),
            ("HSETNX h f 2", [2]),
            ("HDEL h none", [3]),
            ("HSET h f 3", NULL_ARRAY),
        ]:
            await client.ask_all("WATCH h", "MULTI", "HINCRBY h f 1")
            await other.ask(change)
            assert await client.ask("EXEC") == result


async def test_wrongtype_leaves_the_rest_of_a_transaction_of_many_counters_in_effect(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask("HSET h f v")
        counters = [f"INCR n{number}" for number in range(300)]
        *_, results = await client.ask_all("MULTI", "GET h", "HSET g f v", *counters, "EXEC")
        assert (results[0].word, results[1:]) == ("WRONGTYPE", [1] * 301)


@pytest.mark.medium
async def test_concurrent_commands_and_scripts_lose_no_field_and_no_increment(tmp_path):
    async def work(client, name):
        for number in range(15):
            await client.ask(f"HSET h {name}{number} v")
            await client.ask(in_script("HINCRBY h n 1"))
            await client.ask_all("HINCRBY h n 1", f"EXPIRE h {1000 + number}")

    async with serve_resp(tmp_path) as server:
        clients = [await server.login() for _ in range(4)]
        await asyncio.gather(*map(work, clients, "abcd"))
        assert await clients[0].ask_all("HLEN h", "HGET h n") == [61, b"120"]


@pytest.mark.medium
async def test_a_data_engine_gives_the_replies_of_valkey(tmp_path):
    commands = ["HSET h a 1 b 2", "EXPIREAT h 9000000000", "HINCRBY h a 1", "GET h", "MGET h"]
    commands += ["COPY h c", "RENAME h g", "EXPIRETIME g", "DELIFEQ g x", "SET c v", "HLEN c"]
    commands += [in_script("HDEL g b"), "HGETALL g", "TYPE g", "SCAN 0 COUNT 4096 TYPE hash"]
    async with (
        serve_valkey() as valkey,
        serve_in_memory(tmp_path, ON_ENGINE, extra_plugins=[MemoryEngine()]) as memory,
    ):
        ours, theirs = await RespServer(memory).login(), await valkey.connect()
        with closing(ours.writer):
            for command in map(words_of, commands):
                compare([command], [await ours.ask(command)], [await theirs.ask(command)])


async def test_a_data_engine_without_kinds_refuses_a_hash(tmp_path):
    class OfStrings(MemoryEngine):
        stores_revisions, stores_kinds = True, False

    async with serve_in_memory(tmp_path, ON_ENGINE, extra_plugins=[OfStrings()]) as memory:
        client = await RespServer(memory).login()
        with closing(client.writer):
            refusal, *others = await client.ask_all("HSET h f v", "INCRBYFLOAT n 1", "EXISTS h")
            assert await client.ask_all("HINCRBY h f 1", "HGET h f") == [refusal, None]
            assert (await client.ask_all("MULTI", "HSET h f v", "EXEC"))[-1] == refusal
        assert refusal.text.endswith("[SRV-016]")
        assert "engine" in refusal.text
        assert others == [b"1", 0]
