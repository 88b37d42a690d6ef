"""A restore, a conversion or a waiting commit leaves the reads and the fencing intact, and ends."""

import asyncio
import re
import secrets
import tempfile
from contextlib import asynccontextmanager, closing, suppress

import psycopg
import pytest

from support.released_engine import opened
from vaylix_postgres import PostgresStore, _watchdog
from vaylix_server.interfaces import EngineUnavailableError, OutcomeUnknownError, SharedRow
from vaylix_storage import make_entry

pytestmark = pytest.mark.medium

# It begins with the id of the data key, so both forms of the table take it.
VALUE = b"1234"
KEYS = [b"key/%d" % number for number in range(20)]
WAITING = "SELECT FROM pg_locks WHERE NOT granted"


def page_of(keys):
    return {key: make_entry(VALUE, 1, 0, 1) for key in keys}


async def pages(*steps):
    """Yield the pages among the steps, and await the others."""
    for step in steps:
        if isinstance(step, dict):
            yield step
        else:
            await step()


async def until(condition):
    while not condition():
        await asyncio.sleep(0.02)


def store_on(url, *, is_sealed=False):
    store = PostgresStore(url)
    if is_sealed:
        store.expect_sealed()
    return opened(store)


async def fill(url, keys=KEYS, *, is_sealed=False):
    async with store_on(url) as store:
        await store.replace_all(pages(page_of(keys)), 0)
        if is_sealed:
            await store.convert(dict, bytes, VALUE)
    return url


READS = {
    "keys": lambda store, key: store.read([key]),
    "prefixes": lambda store, key: store.read_prefix(key, b"", 9, 999),
    "tags": lambda store, key: store.prefix_tags([key]),
    "scans": lambda store, key: store.scan_prefix(key, 0, 9),
}


async def test_no_call_leaves_predicate_locks_beside_a_serializable_transaction(postgres):
    """They would stay until that transaction ends, and all calls fail once their table is full."""
    url = await fill(postgres.new_database())
    async with store_on(url) as store:
        with psycopg.connect(url) as other:
            other.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
            other.execute("CREATE TABLE report AS SELECT 1 AS number")
            for read in READS.values():
                await read(store, KEYS[0])
            changes = {KEYS[0]: None, KEYS[1]: make_entry(VALUE, 2, 1, 1)}
            await store.transact([*changes, b"absent"], lambda _: changes)
            assert await store.tend() == 1
            await store.replace_all(pages(page_of(KEYS)), 0)
            found = other.execute(
                """SELECT relname FROM pg_locks JOIN pg_class ON oid = relation
                WHERE mode = 'SIReadLock' AND relname LIKE 'vaylix%'"""
            )
            assert found.fetchall() == []


@pytest.mark.parametrize("is_sealed", [False, True])
async def test_reads_beside_a_restore_get_the_keys_from_before(postgres, is_sealed):
    url = await fill(postgres.new_database(), is_sealed=is_sealed)

    async def read():
        assert list((await reader.read([KEYS[0], b"new"])).entries) == KEYS[:1]

    async with (
        store_on(url, is_sealed=is_sealed) as store,
        store_on(url, is_sealed=is_sealed) as reader,
    ):
        await store.replace_all(pages(page_of([b"new"]), read), 0)
        assert list((await reader.read([KEYS[0], b"new"])).entries) == [b"new"]


@pytest.mark.long
@pytest.mark.parametrize("is_sealed", [False, True])
async def test_reads_beside_a_waiting_commit_go_on(pair, is_sealed):
    keys = [b"%d" % number for number in range(25_000)]
    url = await fill(pair.url, keys, is_sealed=is_sealed)

    async def read_all():
        for start in range(2500):
            assert len((await store.read(keys[start::2500])).entries) == 10

    async with store_on(url, is_sealed=is_sealed) as store:
        pair.make_synchronous()
        await store.tend()
        pair.cut_off()
        write = asyncio.create_task(store.transact([b"k"], lambda _: page_of([b"k"])))
        await until(pair.waiting_commits)
        await read_all()
        pair.reconnect()
        await write


@pytest.mark.parametrize("is_sealed", [False, True])
async def test_reads_go_on_while_a_conversion_waits_for_a_dump(postgres, is_sealed):
    url = await fill(postgres.new_database(), is_sealed=is_sealed)
    table = "vaylix_sealed" if is_sealed else "vaylix_entries"
    async with (
        store_on(url, is_sealed=is_sealed) as tool,
        store_on(url, is_sealed=is_sealed) as reader,
    ):
        with psycopg.connect(url) as dump:
            dump.execute(f"LOCK {table} IN ACCESS SHARE MODE")
            converting = asyncio.create_task(
                tool.convert(dict, bytes, None if is_sealed else VALUE)
            )
            await until(lambda: postgres.query(WAITING))
            for key in KEYS:
                assert (await reader.read([key])).entries
            assert not is_sealed or await reader.wrapped_keys() == [VALUE]
            assert len(postgres.query("SELECT FROM pg_locks WHERE mode ~ 'SIRead'")) == 0
            assert not converting.done()
        await converting
    async with store_on(url, is_sealed=not is_sealed) as store:
        assert await store.count() == len(KEYS)


async def test_a_transaction_that_began_during_an_encryption_hides_no_clear_samples(postgres):
    url = await fill(postgres.new_database())
    with psycopg.connect(url) as other:

        def seal(entries):
            other.execute("SELECT pg_current_xact_id()")
            return entries

        async with store_on(url) as store:
            await store.convert(seal, bytes, VALUE)
    assert "pg_statistic" in (store.warning or "")


def slow_down_deletes(postgres, url, seconds):
    postgres.execute(
        f"""CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_sleep({seconds}); RETURN NULL; END'""",
        "CREATE TRIGGER slow AFTER DELETE ON vaylix_entries EXECUTE FUNCTION slow()",
        url=url,
    )


def database_of_new_role(postgres, attributes=""):
    """Return the URLs of a new database: for the administrator, and for a new role."""
    url, role = postgres.new_database(), f"limited_{secrets.token_hex(4)}"
    postgres.execute(
        f"CREATE ROLE {role} LOGIN {attributes}",
        f"GRANT CREATE ON SCHEMA public TO {role}",
        url=url,
    )
    return url, url.replace("user=vaylix", f"user={role}")


@asynccontextmanager
async def rewriting(postgres, url, old, new):
    """Yield the URL of a relay that replaces bytes by as many others, in both directions."""
    assert len(old) == len(new)
    relays = []

    async def copy(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data.replace(old, new))

    async def relay(reader, writer):
        relays.append(asyncio.current_task())
        other = await asyncio.open_unix_connection(postgres.home / ".s.PGSQL.5432")
        await asyncio.gather(copy(reader, other[1]), copy(other[0], writer))

    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        async with await asyncio.start_unix_server(relay, f"{home}/.s.PGSQL.5432"):
            yield url.replace(str(postgres.home), home)
            await asyncio.gather(*relays)


async def test_only_restores_and_dumps_turn_the_transaction_timeout_off(postgres):
    # A custom setting stands for it, since it exists only from PostgreSQL 17 on.
    url = await fill(database_of_new_role(postgres)[1])
    postgres.execute(
        "ALTER ROLE current_user SET statement_timeout = '1h'",
        "ALTER TABLE vaylix_entries ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        """CREATE POLICY unlimited ON vaylix_entries USING (
            current_setting('transaction.timeout') = '0'
            AND current_setting('statement_timeout') = '0')""",
        url=url,
    )
    url += "&options=-ctransaction_timeout%3D1h"
    async with (
        rewriting(postgres, url, b"transaction_timeout", b"transaction.timeout") as url,
        store_on(url) as store,
    ):
        await store.replace_all(pages(page_of([b"new"])), 0)
        assert [key async for view in store.snapshot() for key in view.entries] == [b"new"]
        assert (await store.read([b"new"])).entries == {}


async def test_a_restore_outlasts_the_statement_timeout_of_its_role(postgres):
    url = await fill(postgres.new_database())
    slow_down_deletes(postgres, url, 0.7)
    async with store_on(url + "&options=-cstatement_timeout%3D500") as store:
        await store.replace_all(pages(page_of([b"new"])), 0)
        assert await store.count() == 1


@pytest.mark.long
@pytest.mark.parametrize("connections_max", [1, 9])
async def test_a_restore_outlasts_the_limit_of_silence_on_a_slow_database(
    postgres, monkeypatch, connections_max
):
    url, limited = database_of_new_role(postgres, f"CONNECTION LIMIT {connections_max}")
    monkeypatch.setattr(_watchdog, "SILENCE_SECONDS", 3.0)
    # The watchdog copies the settings of the connection, which need not be UTF-8.
    monkeypatch.setenv("PGPASSWORD", b"gr\xfcn".decode(errors="surrogateescape"))
    async with (
        rewriting(postgres, limited, b"too many connections", b"trop de connexions  ") as in_french,
        store_on(in_french) as store,
    ):
        await store.tend()
        slow_down_deletes(postgres, url, 4)
        store.expect_timeout(0.2)
        await store.replace_all(pages(page_of([b"new"])), 0)
        assert await store.count() == 1


@pytest.mark.long
async def test_a_slow_restore_ends_well_behind_a_pooler_with_one_connection(postgres, monkeypatch):
    url, relays, free = await fill(postgres.new_database()), [], asyncio.Lock()

    async def copy(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                # A pooler reports a backend number of its own.
                writer.write(re.sub(rb"(?s)(?<=K\0\0\0\x0c).{4}", b"\xff\0\0\1", data))

    async def relay(reader, writer):
        relays.append(asyncio.current_task())
        other = await asyncio.open_unix_connection(postgres.home / ".s.PGSQL.5432")
        replies = asyncio.create_task(copy(other[0], writer))
        # Only the login passes at once.
        other[1].write(await reader.read(65536))
        async with free:
            await asyncio.gather(copy(reader, other[1]), replies)

    slow_down_deletes(postgres, url, 4)
    monkeypatch.setattr(_watchdog, "SILENCE_SECONDS", 3.0)
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        async with await asyncio.start_unix_server(relay, f"{home}/.s.PGSQL.5432"):
            async with store_on(url.replace(str(postgres.home), home)) as store:
                await store.count()
                store.expect_timeout(0.2)
                await store.replace_all(pages(page_of([b"new"])), 0)
                assert (await store.count(), len(relays) > 1) == (1, True)
            await asyncio.gather(*relays)


async def test_a_restore_reads_the_users_on_its_only_connection(postgres):
    url, limited = database_of_new_role(postgres, "CONNECTION LIMIT 1")
    rows, row = [], SharedRow(7, b"users")

    async def read():
        given_up = asyncio.create_task(store.read_shared(0))
        for _ in range(2):
            await asyncio.sleep(0)
        given_up.cancel()
        rows.extend(await asyncio.gather(store.read_shared(0), store.read_shared(7)))

    async with store_on(limited) as store:
        await store.replace_all(pages(read), 0)
        assert postgres.query("SELECT pg_relation_size('vaylix_shared')", url) == [(0,)]
        assert await store.swap_shared(0, row)
        await store.replace_all(pages(page_of([b"a"]), read, page_of([b"b"])), 0)
        assert rows == [SharedRow(), SharedRow(), row, SharedRow(7, b"")]
        assert await store.count() == 2


@pytest.mark.parametrize("revision", [0, 1])
async def test_a_restore_sees_a_change_of_the_users_and_commits(postgres, revision):
    url, row = await fill(postgres.new_database()), SharedRow(2, b"new")

    async def change():
        assert (await store.read_shared(0)).revision == revision
        assert await other.swap_shared(revision, row)
        assert (await other.read(KEYS)).entries
        assert await store.read_shared(revision) == row

    async with store_on(url) as store, store_on(url) as other:
        assert not revision or await other.swap_shared(0, SharedRow(revision, b"old"))
        await store.replace_all(pages(change, page_of([b"new"])), 0)
        assert await store.count() == 1


async def test_a_restore_fails_if_its_connection_ends_in_a_read_of_the_users(postgres):
    async def read():
        postgres.execute("SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE objid > 0")
        assert await store.read_shared(0) == SharedRow()

    async with store_on(await fill(postgres.new_database())) as store:
        with pytest.raises(EngineUnavailableError):
            await store.replace_all(pages(read), 0)
        assert await store.count() == len(KEYS)


async def test_a_restore_passes_on_a_timeout_of_its_pages(postgres):
    async def time_out():
        raise TimeoutError

    async with store_on(postgres.new_database()) as store:
        with pytest.raises(TimeoutError):
            await store.replace_all(pages(time_out), 0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("last_request", "later_connections", "error"),
    [
        (b"setval", "silent", EngineUnavailableError),
        (b"restored", "silent", EngineUnavailableError),
        (b"restored", "closed", EngineUnavailableError),
        (b"restored", "served", EngineUnavailableError),
        (b"COMMIT", "silent", OutcomeUnknownError),
    ],
)
async def test_a_restore_ends_when_its_host_goes_silent(
    postgres, monkeypatch, last_request, later_connections, error
):
    url, relays, is_armed, silent = await fill(postgres.new_database()), [], False, 0

    async def copy(reader, writer, number):
        nonlocal silent
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                if is_armed and not silent and last_request in data:
                    silent = len(relays) if later_connections == "served" else 999
                    postgres.execute(
                        "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE objid > 0"
                    )
                if number >= silent:
                    writer.write(data)
            await is_over.wait()

    async def relay(reader, writer):
        if silent and later_connections == "closed":
            writer.close()
            return
        number = len(relays)
        relays.append(asyncio.current_task())
        other = await asyncio.open_unix_connection(postgres.home / ".s.PGSQL.5432")
        await asyncio.gather(copy(reader, other[1], number), copy(other[0], writer, number))

    async def arm():
        nonlocal is_armed
        is_armed = True

    is_over = asyncio.Event()
    monkeypatch.setattr(_watchdog, "SILENCE_SECONDS", 0.8)
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        async with await asyncio.start_unix_server(relay, f"{home}/.s.PGSQL.5432"):
            async with store_on(url.replace(str(postgres.home), home)) as store:
                store.expect_timeout(0.2)
                await store.count()
                is_armed = last_request == b"setval"
                with pytest.raises(error, match="no answer in 1 seconds"):
                    await store.replace_all(pages(arm, page_of([b"restored"])), 0)
                is_armed, silent = False, 0
                assert await store.count() == len(KEYS)
                await store.replace_all(pages(), 0)
            is_over.set()
            await asyncio.gather(*relays)
