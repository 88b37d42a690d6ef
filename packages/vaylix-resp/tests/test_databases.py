"""Databases and binary keys, and the stored keys that stand for them."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from support.resp import NULL_ARRAY, Failure, RespClient, serve_resp
from vaylix_protocol.redis_keys import client_key, database_of, stored_key
from vaylix_resp._commands.databases import with_stored_keys
from vaylix_resp._commands.patterns import Pattern
from vaylix_resp._keyless import _keyspace
from vaylix_resp._wire.values import Error
from vaylix_storage import Keyspace

PASSWORD = "a-long-password-123"
JAVA = b"\xac\xed\x00\x05t\x00\x02"
PIECES = [b"@db", b"1", b"0", b"/", b"\\", b"udc", b"ac", b"40", b"!", b"\xe2", b"\x90", b"\x9b"]
PIECES += ["␛".encode(), "é".encode(), b"\xc3", b"\xed\xb2\xac", b"\xff", b"@db1/", b"@db15/"]
KEYS = st.lists(st.sampled_from(PIECES), max_size=6).map(b"".join) | st.binary()


@pytest.mark.parametrize(
    ("database", "key", "stored"),
    [
        (0, b"", ""),
        (0, "café:\\udc80 \\xff".encode(), "café:\\udc80 \\xff"),
        (0, b"@db0/a", "@db0/a"),
        (0, b"@db01/a", "@db01/a"),
        (0, b"@db16/a", "@db16/a"),
        (0, b"@db1", "@db1"),
        (0, b"@db1/a", "␛40db1/a"),
        (0, "␛ff".encode(), "␛e2␛90␛9bff"),
        (0, b"\xac\xed\x00\x05t\x00\x02id", "␛ac␛ed\x00\x05t\x00\x02id"),
        (0, b"\xed\xb2\xac", "␛ed␛b2␛ac"),
        (1, b"a", "@db1/a"),
        (15, b"@db1/\xc3\xa9\xc3", "@db15/@db1/é␛c3"),
    ],
)
def test_stored_keys_never_change(database, key, stored):
    assert stored_key(database, key) == stored.encode()


@pytest.mark.medium
@given(st.integers(0, 15), KEYS)
def test_a_stored_key_is_text_that_tells_its_database_and_key(database, key):
    stored = stored_key(database, key).decode().encode()
    assert (database_of(stored), client_key(stored)) == (database, key)


@pytest.mark.parametrize("stored", ["␛", "␛41", "␛FF", "␛c3␛a9", "@db1/␛40db2/"])
def test_a_stored_key_with_a_needless_or_broken_escape_stands_for_no_key(stored):
    assert client_key(stored.encode()) is None


@given(st.integers(0, 15), KEYS)
def test_the_table_counts_a_key_in_the_database_of_its_client(database, key):
    keyspace = Keyspace()
    keyspace.set_all([stored_key(database, key)], [b""], 1)
    assert keyspace.table.key_counts(database, 1) == (1, 0, 0)


@pytest.mark.medium
@settings(max_examples=300)
@given(st.integers(0, 1), KEYS, st.data())
def test_the_pattern_for_the_server_finds_each_key_that_the_clients_pattern_matches(
    database, key, data
):
    forms = [st.sampled_from([b"\\%c" % byte] * 3 + [b"?", b"*"]) for byte in key]
    pattern = Pattern(
        b"".join(data.draw(st.tuples(*forms))) + data.draw(st.sampled_from([b"", b"*"]))
    )
    keyspace, stored = Keyspace(), stored_key(database, key)
    keyspace.set_all([stored], [b""], 1)
    assert pattern.matches(key)
    assert keyspace.scan(0, pattern.widened(database).encode(), 10, 1).keys == [stored]


async def user_with(server, *grants):
    admin, name = await server.memory.login(), f"user{len(server.clients)}"
    commands = [vtp.CreateUser(name, PASSWORD), vtp.CreateRole(name), vtp.GrantRole(name, name)]
    commands += [vtp.GrantPermission(*grant.split(" on "), name) for grant in grants]
    assert set(await admin.ask_all(commands)) == {vtp.Ok()}
    return await server.login(name, PASSWORD)


def words(replies):
    return [reply.word if isinstance(reply, Failure) else reply for reply in replies]


async def test_vtp2_sees_the_stored_keys_and_no_database_reaches_another(tmp_path):
    async with serve_resp(tmp_path) as server:
        client, vtp2 = await server.login(), await server.memory.login()
        replies = await client.ask_all(
            *("SELECT 1", "SET k one", ["SET", JAVA + b"id", "java"], "SELECT 0", "GET @db1/k"),
            *("SET @db1/k zero", "KEYS @*", "DBSIZE", "SELECT 1", "GET k", "DBSIZE"),
        )
        assert replies[4:] == [None, "OK", [b"@db1/k"], 1, "OK", b"one", 2]
        names = "@db1/k", "␛40db1/k", "@db1/␛ac␛ed\x00\x05t\x00\x02id"
        found = await vtp2.ask(vtp.MGet(tuple(name.encode() for name in names)))
        assert found.values == (b"one", b"zero", b"java")


@pytest.mark.parametrize("limit", [{"max_keys_per_batch": 7}, {"max_request_payload_bytes": 999}])
@pytest.mark.parametrize("database", [0, 1])
async def test_flushdb_empties_only_its_database_within_the_limits(
    tmp_path, monkeypatch, database, limit
):
    monkeypatch.setattr(_keyspace, "PAGE_KEYS_MAX", 100)
    async with serve_resp(tmp_path, **limit) as server:
        client = await server.login()
        for number in (0, 1, 10):
            await client.ask_all(["SELECT", number], *(["SET", f"k{n}", 1] for n in range(250)))
        # No client of this port can name this key.
        await (await server.memory.login()).ask(vtp.Set(("@db1/" * database + "␛").encode(), b""))
        assert await client.ask_all(["SELECT", database], "FLUSHDB") == ["OK", "OK"]
        for number in (0, 1, 10):
            _, size, keys = await client.ask_all(["SELECT", number], "DBSIZE", "KEYS *")
            assert size == len(keys) == (0 if number == database else 250)


async def test_flushdb_spares_the_first_key_of_another_database_that_is_in_flight(tmp_path):
    async with serve_resp(tmp_path) as server:
        zero, one = await server.login(), await server.login()
        await zero.ask("SET k v")
        await one.ask("SELECT 1")
        one.send("SET k v")
        assert await zero.ask("FLUSHDB") == await one.receive() == "OK"
        assert (await zero.ask("GET k"), await one.ask("GET k")) == (None, b"v")


def mset(prefix, count):
    return ["MSET", *(word for number in range(count) for word in (f"{prefix}{number}", 1))]


async def test_flushdb_of_the_only_database_is_atomic_and_durable(tmp_path, monkeypatch):
    monkeypatch.setattr(_keyspace, "PAGE_KEYS_MAX", 10)
    async with serve_resp(tmp_path) as server:
        writer, clearer = await server.login(), await server.login()
        await writer.ask(mset("old", 500))
        clearer.send("FLUSHDB")
        while (size := await writer.ask("DBSIZE")) == 500:
            pass
        assert (size, await writer.ask(mset("new", 50)), await clearer.receive()) == (0, "OK", "OK")
    async with serve_resp(tmp_path) as server:
        assert await (await server.login()).ask("DBSIZE") == 50


@pytest.mark.medium
async def test_a_follower_flushes_database_0_with_and_without_others(tmp_path):
    async with LocalCluster(tmp_path, listen="resp=127.0.0.1:0") as cluster:
        _, follower, _ = await cluster.roles()
        port = int(follower.server.listener_of("resp").address.rpartition(":")[2])
        client = RespClient(*await asyncio.open_connection("127.0.0.1", port))
        try:
            assert await client.ask_all("SET k v", "FLUSHDB", "DBSIZE") == ["OK", "OK", 0]
            await client.ask_all("SET k v", "COPY k k DB 1", "FLUSHDB")
            assert await client.ask_all("DBSIZE", "SELECT 1", "DBSIZE") == [0, "OK", 1]
        finally:
            client.writer.close()


@pytest.mark.parametrize("database", [0, 1])
async def test_only_a_page_with_an_escape_is_mapped_key_by_key(tmp_path, monkeypatch, database):
    mapped = []
    monkeypatch.setattr(_keyspace, "client_key", lambda key: mapped.append(key) or client_key(key))
    names = sorted(b"k%d" % number for number in range(50))
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all("SELECT 2", "SET other 1", ["SELECT", database], mset("k", 50))
        assert (sorted(await client.ask("KEYS *")), mapped) == (names, [])
        await client.ask(["SET", JAVA, 1])
        assert sorted(await client.ask("KEYS *")) == [*names, JAVA]


async def test_the_rate_limit_counts_a_command_of_many_pages_once(tmp_path, monkeypatch):
    monkeypatch.setattr(_keyspace, "PAGE_KEYS_MAX", 10)
    async with serve_resp(tmp_path, requests_per_second=1, request_burst=6) as server:
        client = await server.login()
        replies = await client.ask_all("SELECT 1", mset("k", 200), "KEYS *", "FLUSHDB", "DBSIZE")
        assert (len(replies[2]), *replies[3:]) == (200, "OK", 0)
        assert any(isinstance(each, Failure) for each in await client.ask_all(*["KEYS *"] * 200))


async def test_a_grant_confines_a_user_to_one_database(tmp_path):
    async with serve_resp(tmp_path) as server:
        await (await server.login()).ask("SET k v")
        client = await user_with(server, "read on @db1/*", "write on @db1/*", "clear on @db1/*")
        commands = "SET k 1", "GET k", "KEYS *", "DBSIZE", "FLUSHDB", "DBSIZE"
        for database in (0, 10):
            replies = await client.ask_all(["SELECT", database], *commands, "GET @db1/k")
            assert words(replies) == ["OK", *["NOPERM"] * 7]
        replies = await client.ask_all("SELECT 1", *commands)
        assert replies == ["OK", "OK", b"1", [b"k"], 1, "OK", 0]
        replies = await client.ask_all("SET k 1", "MOVE k 2", "COPY k k DB 0", "FLUSHALL")
        assert words(replies) == ["OK", *["NOPERM"] * 3]


@pytest.mark.medium
async def test_flushdb_names_the_permission_that_it_lacks(tmp_path):
    async with serve_resp(tmp_path) as server:
        admin = await server.login()
        await admin.ask_all("SET k v", "SELECT 1", "SET k v")
        for lacking in ("clear", "read", "write"):
            held = {"clear", "read", "write"} - {lacking}
            client = await user_with(server, *(f"{each} on *" for each in held))
            zero, _, one = await client.ask_all("FLUSHDB", "SELECT 1", "FLUSHDB")
            assert f"NOPERM permission denied; FLUSHDB needs {lacking} on *" in zero.text
            assert f"needs {lacking} on @db1/*" in one.text
        assert await admin.ask_all("DBSIZE", "SELECT 0", "DBSIZE") == [1, "OK", 1]


async def test_clear_alone_allows_flushdb_while_only_database_0_is_used(tmp_path):
    async with serve_resp(tmp_path) as server:
        admin, client = await server.login(), await user_with(server, "clear on *")
        await admin.ask("SET k v")
        assert (await client.ask("FLUSHDB"), await admin.ask("DBSIZE")) == ("OK", 0)


async def test_grants_on_prefixes_cover_binary_keys_and_their_patterns(tmp_path):
    async with serve_resp(tmp_path) as server:
        grants = [f"{each} on {keys}" for each in ("read", "write") for keys in ("s:*", "␛ac␛ed*")]
        client = await user_with(server, *grants)
        replies = await client.ask_all(
            *(["MSET", b"s:\xff", 1, JAVA, 2], ["SET", b"\xff", 3]),
            *(["KEYS", b"s:?"], ["KEYS", JAVA + b"*"]),
        )
        assert words(replies) == ["OK", "NOPERM", [b"s:\xff"], [JAVA]]


async def test_a_select_within_multi_stays_only_if_exec_runs(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask("SET where zero")
        for before, behind, reply in [
            ([], ["DISCARD"], "OK"),
            ([], ["NOSUCH", "EXEC"], "EXECABORT"),
            (["WATCH w", "SET w 1"], ["EXEC"], NULL_ARRAY),
        ]:
            replies = await client.ask_all(*before, "MULTI", "SELECT 1", *behind, "GET where")
            assert words(replies[-2:]) == [reply, b"zero"]
        replies = await client.ask_all(
            *("MULTI", "GET where", "SELECT 1", "SET where one", "EXEC", "GET where"),
            *("RESET", "AUTH vaylix", "GET where"),
        )
        assert replies[4:] == [[b"zero", "OK", "OK"], b"one", "RESET", "OK", b"zero"]


async def test_a_scan_of_an_empty_database_ends_at_once(tmp_path):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all("SELECT 1", *(["SET", number, "v"] for number in range(50)))
        assert await client.ask_all("SELECT 0", "SCAN 0 COUNT 1") == ["OK", [b"0", []]]


@pytest.mark.parametrize(("own", "other"), [(0, 1), (1, 0)])
async def test_the_calls_of_a_scan_follow_its_own_database(tmp_path, monkeypatch, own, other):
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        await client.ask_all(["SELECT", other], *(mset(name, 10_000) for name in "abcd"))
        await client.ask_all(["SELECT", own], mset("session", 20))
        cursor, pages = 0, []
        while cursor != b"0":
            cursor, page = await client.ask(["SCAN", cursor])
            pages.append(page)
            assert len(page) >= 10 or cursor == b"0"
        found = sorted(key for page in pages for key in page)
        assert found == sorted(b"session%d" % number for number in range(20))
        monkeypatch.setattr(_keyspace, "SCAN_PAGES_MAX", 1)
        assert (await client.ask("SCAN 0 COUNT 100"))[0] != b"0"


@pytest.mark.parametrize("pattern", ["@*", "@d*", "@db*", "@db1*"])
async def test_a_grant_covers_its_own_pattern_that_begins_like_a_database(tmp_path, pattern):
    async with serve_resp(tmp_path) as server:
        await (await server.login()).ask_all("MSET @db1x v other v", "SELECT 1", "SET k v")
        client = await user_with(server, f"read on {pattern}")
        assert await client.ask(["KEYS", pattern]) == [b"@db1x"]


def test_the_work_of_mapping_one_command_has_a_bound():
    for key, count_max in ((b"k", 65_535), (b"\xff" * 15, 2**19 // 32)):
        assert len(with_stored_keys(1, [b"DEL", *[key] * count_max])) == 1 + count_max
        with pytest.raises(Error, match="send less"):
            with_stored_keys(1, [b"DEL", *[key] * (count_max + 1)])


async def test_an_older_key_with_the_prefix_of_a_database_belongs_to_it(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr("vaylix_server.state.recovery.SEMANTICS_VERSION", 5)
        async with serve_resp(tmp_path) as server:
            await (await server.memory.login()).ask(vtp.Set(b"@db1/x", b"v"))
    async with serve_resp(tmp_path) as server:
        assert await (await server.login()).ask_all("SELECT 1", "GET x") == ["OK", b"v"]
