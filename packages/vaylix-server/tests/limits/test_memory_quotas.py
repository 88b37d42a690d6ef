"""A prefix at its quota stops growing, and other keys do not notice."""

import asyncio

import pytest

import vaylix_protocol as vtp
from support.http_port import serve_http
from support.local_cluster import until
from support.resp import Failure, login_with, serve_resp
from vaylix_protocol.refusals import is_memory_quota
from vaylix_server.errors import SettingsError
from vaylix_server.settings import Settings
from vaylix_server.settings.limits import parse_quotas
from vaylix_server.settings.reading import read_configuration
from vaylix_server.testing import serve_in_memory

QUOTAS = "app/*=4000,app/locks/*=1000"
FILL = b"x" * 4000
SET = "return redis.call('set', KEYS[1], 'v')"


async def use_of(client):
    return dict((await client.ask(vtp.Info())).pairs).get(b"usage.memory_quotas", b"").decode()


def is_oom(reply):
    is_quota = isinstance(reply, Failure) and is_memory_quota(reply.text)
    return is_quota and reply.word == "OOM" and "app/*" in reply.text


async def test_a_full_prefix_refuses_growth_with_its_name_use_and_limit(tmp_path):
    async with serve_in_memory(tmp_path, Settings(memory_quotas=QUOTAS)) as server:
        client = await server.login()
        assert await client.ask(vtp.MSet(((b"app/a", FILL), (b"free", b"v")))) == vtp.Ok()
        assert await use_of(client) == "app/locks/*=0/1000,app/*=4133/4000"
        for command in (
            vtp.Set(b"app/a", b"an overwrite"),
            vtp.Set(b"app/large", b"v" * 200_000),
            vtp.Incr(b"app/n"),
            vtp.MSet(((b"half", b"v"), (b"app/b", b"v"))),
            vtp.Rename(b"free", b"app/b"),
            vtp.Atomic((), (vtp.Set(b"half", b"v"), vtp.Set(b"app/b", b"v"))),
        ):
            refusal = await client.ask(command)
            assert refusal.code == "SRV-013"
            assert refusal.message == (
                "the memory limit of 4000 bytes for app/* is reached with 4133 bytes; "
                "remove keys there, or raise --memory-quotas"
            )
        for command in (
            vtp.Get(b"app/a"),
            vtp.Set(b"app/locks/own", b"room"),
            vtp.Atomic((vtp.ValueGuard(b"app/a", FILL),), (vtp.Set(b"other", b"v"),)),
            vtp.Expire(b"app/a", 100),
            vtp.Rename(b"app/a", b"app/b"),
            vtp.Rename(b"app/b", b"moved"),
            vtp.Set(b"app/again", b"v"),
        ):
            assert not isinstance(await client.ask(command), vtp.ErrorReply), command
        assert await client.ask(vtp.Exists(b"half")) == vtp.Bool(value=False)


async def test_the_log_names_a_quota_once_until_it_has_shrunk_and_health_stays_ok(tmp_path):
    async with serve_in_memory(tmp_path, Settings(memory_quotas=QUOTAS)) as server:
        client, poll = await server.login(), server.server.services.memory.poll
        for kept, line_count in ((3500, 1), (3500, 1), (0, 1), (0, 2)):
            await client.ask(vtp.MSet(((b"app/kept", FILL[:kept]), (b"app/a", FILL))))
            poll()
            assert (await client.ask(vtp.Set(b"app/b", b"v"))).code == "SRV-013"
            assert server.output.getvalue().count("for app/* is reached") == line_count
            health = dict((await client.ask(vtp.Health())).pairs)
            assert (health[b"ready"], health[b"reason"]) == (b"true", b"none")
            await client.ask(vtp.Del((b"app/a",)))
            poll()


async def test_clear_restore_and_expiry_change_the_counts(tmp_path):
    async with serve_in_memory(tmp_path, Settings(memory_quotas="app/*=4000")) as server:
        client = await server.login()
        await client.ask(vtp.MSet(((b"app/a", FILL), (b"app/b", b""))))
        dump = await client.ask(vtp.Backup())
        await client.ask(vtp.Clear())
        assert await use_of(client) == "app/*=0/4000"
        # The second restore meets a full prefix.
        for _ in range(2):
            assert await client.ask(vtp.Restore(dump.data.decode())) == vtp.CountReply(2)
            assert await use_of(client) == "app/*=4266/4000"
        await client.ask(vtp.Atomic((), (vtp.ExpireMs(b"app/a", 1),)))

        async def is_freed():
            return await use_of(client) == "app/*=133/4000"

        await until(is_freed)
        assert await client.ask(vtp.Set(b"app/c", b"v")) == vtp.Ok()


async def test_the_redis_port_answers_oom_and_lets_a_full_prefix_shrink(tmp_path):
    async with serve_resp(tmp_path, memory_quotas=QUOTAS) as server:
        client = await server.login()
        await client.ask_all("MSET app/n 1 app/old v free v", "HSET app/h a 1 b 2 c 3 d 4")
        assert await client.ask(["SET", "app/a", FILL]) == "OK"
        for command in (
            *("SET app/x v", "SET app/x v GET", "APPEND app/n 0", "INCRBYFLOAT app/x 1"),
            *("HSET app/h e 5", "COPY free app/x", "RENAME free app/x"),
            ["EVAL", SET, 1, "app/x"],
            ["EVAL", "return redis.call('hset', KEYS[1], 'e', 5)", 1, "app/h"],
            ["EVAL", "return redis.call('rename', KEYS[1], KEYS[2])", 2, "free", "app/x"],
        ):
            assert is_oom(await client.ask(command)), command
        await client.ask_all("MULTI", "SET half v", "SET app/x v", "EXEC")
        assert await client.ask("EXISTS half app/x") == 0
        assert (await client.ask_all("MULTI", "HDEL app/h c", "SET other v", "EXEC"))[-1] == [
            1,
            "OK",
        ]
        for command, reply in (
            ("HDEL app/h a", 1),
            (["EVAL", "return redis.call('hdel', KEYS[1], 'b')", 1, "app/h"], 1),
            ("RENAME app/old app/new", "OK"),
            ("RENAMENX app/new app/old", 1),
            (["EVAL", "return redis.call('rename', KEYS[1], KEYS[2])", 2, "app/n", "app/m"], "OK"),
            ("COPY app/m copy", 1),
            ("DEL app/a", 1),
            ("SET app/x v", "OK"),
        ):
            assert await client.ask(command) == reply, command


async def test_requests_beside_a_refused_one_succeed(tmp_path):
    async with serve_resp(tmp_path, memory_quotas=QUOTAS) as server:
        one, other = await server.login(), await server.login()
        await one.ask(["SET", "app/a", FILL])
        replies = await one.ask_all(*["SET free v", "SET app/x v"] * 10)
        assert (set(replies[::2]), all(map(is_oom, replies[1::2]))) == ({"OK"}, True)
        refused, accepted = await asyncio.gather(
            one.ask_all(*[["EVAL", SET, 1, f"app/{n}"] for n in range(5)]),
            other.ask_all(*[["EVAL", SET, 1, f"free/{n}"] for n in range(5)]),
        )
        assert (set(accepted), all(map(is_oom, refused))) == ({"OK"}, True)


async def test_a_user_without_the_right_learns_nothing_of_a_quota(tmp_path):
    async with serve_resp(tmp_path, memory_quotas=QUOTAS) as server:
        await (await server.login()).ask(["SET", "app/a", FILL])
        client = await login_with(server, read="own/*", write="own/*")
        assert (await client.ask("SET app/x v")).word == "NOPERM"
        assert b"app/" not in await client.ask("INFO")


async def test_info_of_the_redis_port_shows_the_quotas(tmp_path):
    async with serve_resp(tmp_path, memory_quotas=QUOTAS) as server:
        client = await server.login()
        await client.ask(["SET", "app/a", FILL])
        lines = (await client.ask("INFO memory")).splitlines()
        assert b"vaylix_memory_quotas:app/locks/*=0/1000,app/*=4133/4000" in lines


async def test_the_http_port_answers_413_and_renews_and_releases_locks(tmp_path):
    async with serve_http(tmp_path, memory_quotas="*=4000,@consul/*=1MiB") as server:
        client = server.client
        session = await client.session(TTL="1h")
        for key in "abc":
            assert await client.put(f"kv/{key}?acquire={session}", b"v")
        assert await client.put("kv/fill", FILL)
        for path in ("kv/new", f"kv/new?acquire={session}"):
            refusal = await client.ask(f"PUT {path}", b"v")
            assert (refusal.status, b"4000 bytes for * is" in refusal.body) == (413, True)
        assert await client.session(TTL="1h")
        assert await client.put(f"kv/a?acquire={session}", b"v")
        assert await client.put(f"session/renew/{session}")
        assert await client.put(f"kv/a?release={session}")
        assert (await client.ask("DELETE kv/b")).json
        assert await client.put(f"session/destroy/{session}")
        assert "Session" not in await client.entry("c")


@pytest.mark.parametrize("value", [b"idle", b"stopped"])
async def test_an_http_release_may_store_a_value_that_is_no_longer(tmp_path, value):
    async with serve_http(tmp_path, memory_quotas=QUOTAS) as server:
        client, session = server.client, await server.client.session(TTL="1h", Behavior="delete")
        assert await client.put(f"kv/app/job?acquire={session}&flags=7", b"running")
        assert await client.put("kv/app/fill", FILL)
        held, release = await client.entry("app/job"), f"kv/app/job?release={session}&flags=7"
        assert (await client.ask(f"PUT {release}", b"finished")).status == 413
        assert await client.put(release, value)
        assert await client.put(f"session/destroy/{session}")
        free = await client.entry("app/job")
        assert (free.get("Session"), free["Flags"], free["LockIndex"]) == (None, 7, 1)
        assert free["ModifyIndex"] > held["ModifyIndex"]
        assert (await client.ask("GET kv/app/job?raw")).body == value


@pytest.mark.parametrize(
    ("quotas", "listen", "warnings"),
    [
        ("*=2GB,@consul/*=2GB", "consul=127.0.0.1:0", []),
        ("*=1GB", "consul=127.0.0.1:0", ["add @consul/*"]),
        ("*=2GB,a/*=2001MB", None, ["over half of the memory limit"]),
    ],
)
async def test_the_start_warns_of_quotas_that_do_not_protect(tmp_path, quotas, listen, warnings):
    settings = Settings(memory_quotas=quotas, listen=listen, max_memory_bytes=8 * 10**9)
    async with serve_in_memory(tmp_path, settings) as server:
        known = ("add @consul/*", "over half of the memory limit")
        assert [each for each in known if each in server.output.getvalue()] == warnings


def test_flag_variable_and_file_take_spaces_and_units(tmp_path):
    text = " *=5 , a=b/* = 1.5 KiB,@db1/*=2gb, "
    (file := tmp_path / "vaylix.toml").write_text(f'memory-quotas = "{text}"')
    for given in (
        read_configuration({"memory_quotas": text}, {}),
        read_configuration({}, {"VAYLIX_MEMORY_QUOTAS": text}),
        read_configuration({}, {}, str(file)),
    ):
        quotas = parse_quotas(given.settings.memory_quotas)
        assert quotas == ((b"@db1/", 2 * 10**9), (b"a=b/", 1536), (b"", 5))


@pytest.mark.parametrize(
    ("text", "why"),
    [
        *((text, "expected PREFIX") for text in ("a/=1", "a/*", "*/a*=1", "a?*=1", "[ab]*=1")),
        ("a\nb*=1", "expected PREFIX"),
        ("a/*=1MiB b/*=1MiB", "as in 64MB"),
        ("a/*=0", "from 1 to"),
        ("a/*=1M", "as in 64MB"),
        ("a/*=1, a/* =2", "repeats a prefix"),
        *((text, "database 0 has no prefix") for text in ("@db0/*=1", "@db0/a*=1", "@db16/*=1")),
        (",".join(f"{number}*=1" for number in range(65)), "over 64 prefixes"),
    ],
)
def test_bad_quotas_stop_the_start(text, why):
    with pytest.raises(SettingsError, match=f"--memory-quotas .*{why}"):
        Settings(memory_quotas=text)


def test_a_data_engine_takes_no_quotas():
    with pytest.raises(SettingsError, match="take no memory; remove --memory-quotas"):
        Settings(memory_quotas="a/*=1", data_engine="postgres", data_engine_url="unused")
