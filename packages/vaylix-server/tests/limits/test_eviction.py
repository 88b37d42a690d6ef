"""A prefix whose quota has `:evict` stays at its size, and loses nothing that must stay."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from support.http_port import serve_http
from support.local_cluster import until
from support.resp import serve_resp
from vaylix_protocol.refusals import is_memory_quota
from vaylix_server.app import eviction, live_settings
from vaylix_server.errors import SettingsError
from vaylix_server.settings import Settings
from vaylix_server.state.evictions import encode_evictions, eviction_of
from vaylix_server.state.keyspace_payload import encode_items
from vaylix_server.testing import serve_in_memory

SIZE = 10_000
QUOTAS = f"c/*={SIZE}:evict,c/kept/*=1MB"
PAGE = b"x" * 1000
LOCK = b"0a" * 16 + b":"
# Beside this key, a cache has no capacity for any other.
FILLING_LOCK = vtp.Set(b"c/lock", LOCK.ljust(SIZE - 6 - 128))


@asynccontextmanager
async def serve(tmp_path, quotas=QUOTAS, **settings):
    async with serve_in_memory(tmp_path, Settings(memory_quotas=quotas, **settings)) as server:
        yield server, await server.login()


def pages(count):
    return vtp.MSet(tuple((b"c/%04d" % number, PAGE) for number in range(count)))


async def field(client, name):
    return dict((await client.ask(vtp.Info())).pairs).get(f"usage.{name}".encode(), b"").decode()


async def until_evicted(client, count):
    async def has_evicted():
        return await field(client, "evicted_keys") == str(count)

    await until(has_evicted)


@pytest.fixture
def held_runs(monkeypatch):
    """Delays evictions between their choice and the log; a call of an item lets one go on."""
    held, submit = asyncio.Queue(), eviction.Evictor._submit

    def hold(evictor, *arguments):
        # No further tick chooses meanwhile.
        asyncio.get_running_loop().call_soon(evictor.stop)
        held.put_nowait(lambda: submit(evictor, *arguments))

    monkeypatch.setattr(eviction.Evictor, "_submit", hold)
    return held


async def test_a_cache_returns_to_its_size_and_does_not_count_as_a_full_quota(tmp_path):
    async with serve(tmp_path) as (server, client):
        assert await client.ask(pages(100)) == vtp.Ok()
        await until_evicted(client, 92)
        assert await field(client, "caches") == f"c/*={8 * 1134}/{SIZE}"
        assert await field(client, "memory_quotas") == "c/kept/*=0/1000000"
        assert "is reached" not in server.output.getvalue()


async def test_other_prefixes_locks_and_once_keys_stay(tmp_path):
    once = vtp.Atomic((), (vtp.Incr(b"n"),), vtp.Once(b"c/once", 600_000))
    kept = (b"c", b"c/kept/session", b"other")
    async with serve(tmp_path) as (_, client):
        await client.ask_all([*(vtp.Set(key, PAGE) for key in kept), once, FILLING_LOCK, pages(20)])
        await until_evicted(client, 20)
        assert await client.ask(vtp.Del((*kept, b"c/once", b"c/lock"))) == vtp.CountReply(5)


async def test_a_lock_of_the_http_port_stays(tmp_path):
    async with serve_http(tmp_path, memory_quotas=QUOTAS) as server:
        client = server.client
        session = await client.session(TTL="1h")
        for key in "ab":
            assert await client.put(f"kv/c/{key}?acquire={session}", PAGE * 5)
        assert await client.put("kv/c/page", PAGE)

        async def is_evicted():
            return (await client.ask("GET kv/c/page")).status == 404

        await until(is_evicted)
        assert [(await client.entry(f"c/{key}"))["Session"] for key in "ab"] == [session] * 2


@pytest.mark.parametrize("value", [LOCK, b"new", PAGE * 20], ids=["lock", "small", "large"])
async def test_a_key_that_is_created_again_after_its_choice_stays(tmp_path, held_runs, value):
    async with serve(tmp_path, "c/*=30000:evict") as (_, client):
        await client.ask_all([pages(2), vtp.Set(b"c/lock", LOCK.ljust(29_800))])
        go_on = await held_runs.get()
        await client.ask_all([vtp.Del((b"c/0000",)), vtp.Set(b"c/0000", value)])
        go_on()
        await until_evicted(client, 1)
        assert await client.ask(vtp.Get(b"c/0000")) == vtp.Value(value)


async def test_a_value_above_the_whole_cache_is_refused_and_evicts_nothing(tmp_path):
    fitting = b"x" * (SIZE - 3 - 128)
    large = fitting + b"x"
    async with serve_resp(tmp_path, memory_quotas=QUOTAS) as server:
        client = await server.login()
        assert await client.ask(["MSET", "c/old", "v", "free", large, "c/kept/k", large]) == "OK"
        for command in (
            *([name, "c/k", large] for name in ("SET", "SETNX", "GETSET", "APPEND")),
            ["MSET", "half", "v", "c/k", large],
            ["HSET", "c/k", "a", PAGE * 5, "b", PAGE * 5],
            ["SETRANGE", "c/k", len(fitting), "x"],
            *(f"{name} free c/k" for name in ("RENAME", "RENAMENX", "COPY")),
            ["EVAL", "return redis.call('set', KEYS[1], ARGV[1])", 1, "c/k", large],
        ):
            refusal = await client.ask(command)
            assert (refusal.word, is_memory_quota(refusal.text)) == ("OOM", True), command[0]
            assert f"exceeds the memory limit of {SIZE} bytes for c/*" in refusal.text
        await client.ask_all("MULTI", ["SET", "c/k", large], "EXEC")
        assert await client.ask_all("EXISTS c/k half", "DEL c/old") == [0, 1]
        assert await client.ask(["SET", "c/k", fitting]) == "OK"


@pytest.mark.parametrize(
    "writes", [("APPEND c/k", "APPEND c/k"), ("HSET c/k a", "HSET c/k b")], ids=["append", "hash"]
)
async def test_a_value_that_outgrows_its_cache_in_steps_is_evicted(tmp_path, writes):
    async with serve_resp(tmp_path, memory_quotas=QUOTAS) as server:
        client = await server.login()
        for write in writes:
            assert await client.ask([*write.split(), PAGE * 6]) > 0

        async def is_evicted():
            return await client.ask("DBSIZE") == 0

        await until(is_evicted)


def test_the_template_encodes_keys_and_revisions_of_every_width():
    revisions = {b"key": 1, b"k" * 255: 128, b"k" * 256: 2**16, b"k" * 2**16: 2**63}
    commands = [eviction_of(key, revision) for key, revision in revisions.items()]
    assert encode_evictions(revisions) == encode_items(commands)


async def test_a_writer_that_outruns_eviction_is_refused(tmp_path, monkeypatch, held_runs):
    monkeypatch.setattr(live_settings, "budget_bytes", lambda _limit: 2**21)
    async with serve(tmp_path, f"c/*={SIZE}:evict", max_keys_per_batch=2000) as (_, client):
        for first in range(0, 2000, 500):
            assert await client.ask(vtp.MSet(pages(2000).pairs[first : first + 500])) == vtp.Ok()
        refusal = await client.ask(vtp.Set(b"c/more", b"v"))
        assert f"limit of {SIZE} bytes for c/* is reached with 2268000 bytes" in refusal.message
        assert await field(client, "memory_quotas") == f"c/*=2268000/{SIZE}"
        (await held_runs.get())()
        assert await client.ask(vtp.Set(b"other", b"v")) == vtp.Ok()
        assert await client.ask(vtp.Set(b"c/more", b"v")) == vtp.Ok()
        assert await field(client, "memory_quotas") == ""


@pytest.mark.medium
async def test_long_keys_take_several_runs_which_wait_at_their_bound(tmp_path, monkeypatch):
    pending_counts, submit = [], eviction.Evictor._submit

    def count(evictor, *arguments):
        pending_counts.append(len(evictor._runs))
        submit(evictor, *arguments)

    keys = [b"c/%0998d" % number for number in range(3000)]
    async with serve(tmp_path, None) as (_, client):
        await client.ask_all([vtp.Set(key, b"") for key in keys])
    monkeypatch.setattr(eviction, "PENDING_BYTES_MAX", 1)
    monkeypatch.setattr(eviction.Evictor, "_submit", count)
    async with serve(tmp_path) as (_, client):
        await until_evicted(client, 2992)
    assert (len(pending_counts) >= 3, set(pending_counts)) == (True, {0})


async def test_maintenance_pauses_eviction_and_a_restore_is_trimmed(tmp_path):
    async with serve(tmp_path, None) as (_, client):
        await client.ask(pages(20))
        dump = await client.ask(vtp.Backup())
        assert await client.ask(vtp.parse_command("maintenance on")) == vtp.Ok()
    async with serve(tmp_path) as (_, client):
        # Longer than the pause between two ticks.
        await asyncio.sleep(0.1)
        assert await field(client, "evicted_keys") == "0"
        await client.ask(vtp.parse_command("maintenance off"))
        await until_evicted(client, 12)
        assert await client.ask(vtp.Restore(dump.data.decode())) == vtp.CountReply(20)
        await until_evicted(client, 24)


async def test_expired_keys_go_first_whatever_the_sweep_interval(tmp_path):
    async with serve(tmp_path, expiration_sweep_interval_seconds=3600) as (_, client):
        expiring = (FILLING_LOCK, vtp.Set(b"c/k", LOCK), vtp.ExpireMs(b"c/lock", 1))
        await client.ask(vtp.Atomic((), expiring))

        async def is_freed():
            return await field(client, "caches") == f"c/*=164/{SIZE}"

        await until(is_freed)


async def test_the_redis_port_reports_the_eviction_of_a_hash_and_watch_sees_it(tmp_path):
    async with serve_resp(tmp_path, memory_quotas=QUOTAS) as server:
        client = await server.login()
        await client.ask_all("HSET c/h a 1", "WATCH c/h", ["SET", "c/lock", FILLING_LOCK.value])

        async def lines():
            found = (await client.ask("INFO")).splitlines()
            return b"evicted_keys:1" in found and set(found)

        expected = {b"maxmemory_policy:allkeys-lru", b"vaylix_caches:c/*=10000/10000"}
        assert expected <= await until(lines)
        assert (await client.ask("CONFIG GET maxmemory-policy"))[1] == b"allkeys-lru"
        await client.ask_all("MULTI", "SET other v", "EXEC")
        assert await client.ask("EXISTS other c/h") == 0


async def test_the_largest_size_starts_with_a_warning(tmp_path):
    quotas = f"a:evict*=5, c/* = {2**64 - 1} :evict "
    async with serve(tmp_path, quotas, max_memory_bytes=2**40) as (server, client):
        assert await field(client, "caches") == f"c/*=0/{2**64 - 1}"
        assert "over half of the memory limit" in server.output.getvalue()


@pytest.mark.parametrize(
    ("text", "why"),
    [
        *((f"a/*=1MB:{end}", "only suffix is :evict") for end in ("", "evcit", "evict:evict")),
        *((f"{start}*=1MB:evict", "give the cache a prefix") for start in ("", "@", "@consul/x")),
        ("a/*=:evict", "as in 64MB"),
        ("a/*=1MB,evict", "expected PREFIX"),
        ("a/*=1MB,a/*=1MB:evict", "repeats a prefix"),
    ],
)
def test_a_bad_cache_stops_the_start(text, why):
    with pytest.raises(SettingsError, match=f"--memory-quotas .*{why}"):
        Settings(memory_quotas=text)


def test_a_data_engine_takes_no_cache():
    with pytest.raises(SettingsError, match="take no memory; remove --memory-quotas"):
        Settings(memory_quotas=QUOTAS, data_engine="postgres", data_engine_url="unused")
