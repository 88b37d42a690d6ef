"""Several servers on one database: the order of locks, lock waits, and the first connections."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import psycopg
import pytest

import vaylix_protocol as vtp
from vaylix_postgres import PostgresStore, _pool, _store
from vaylix_postgres._postgres import locks
from vaylix_server.interfaces import EngineUnavailableError, EngineView
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Entry, position_of

if TYPE_CHECKING:
    from support.postgres import Postgres

ENTRY = Entry(b"v", 1, 0)
LOCK = "SELECT key FROM vaylix_entries WHERE key = %s FOR UPDATE"


async def write(store: PostgresStore, changes: Mapping[bytes, Entry | None]) -> None:
    await store.transact(list(changes), lambda _: changes)


async def until_waiting(url: str, count: int) -> None:
    """Return when exactly so many sessions wait for a lock."""
    query = (
        "SELECT 1 FROM pg_stat_activity "
        "WHERE datname = current_database() AND wait_event_type = 'Lock'"
    )
    with psycopg.connect(url, autocommit=True) as connection:
        while connection.execute(query).rowcount != count:
            await asyncio.sleep(0.01)


@pytest.mark.medium
async def test_stored_and_removed_keys_are_locked_in_one_order(postgres: Postgres) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    keys = sorted((b"%d" % number for number in range(9)), key=position_of)
    await write(store, dict.fromkeys(keys, ENTRY))
    changes = {key: Entry(b"w", 2, 0) if n % 2 else None for n, key in enumerate(reversed(keys))}
    with psycopg.connect(url) as other:
        other.execute(LOCK, [keys[4]])
        call = asyncio.create_task(write(store, changes))
        await until_waiting(url, 1)
        free = other.execute("SELECT key FROM vaylix_entries FOR UPDATE SKIP LOCKED").fetchall()
    await call
    assert {key for (key,) in free} == set(keys[4:])
    assert (await store.read(keys)).entries == {key: e for key, e in changes.items() if e}
    await store.close()


@pytest.mark.medium
async def test_batches_on_different_keys_never_abort_each_other(postgres: Postgres) -> None:
    url = postgres.new_database()
    attempts = []

    async def work(number: int) -> None:
        store = PostgresStore(url)
        changes = {b"%d/%d" % (each, number): ENTRY for each in range(100)}
        for _ in range(10):
            await store.transact(list(changes), lambda _: attempts.append(number) or changes)
        await store.close()

    await asyncio.gather(*map(work, range(4)))
    assert len(attempts) == 40


@pytest.mark.medium
async def test_servers_that_have_starved_queue_their_writes_and_need_no_retry(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    def append(number: int, view: EngineView) -> Mapping[bytes, Entry]:
        return {b"a": Entry(view.entries[b"a"].value + b"%d" % number, 1, 0)}

    monkeypatch.setattr(_store, "STARVING_SECONDS", 0)
    monkeypatch.setattr(_store, "CONTENDED_SECONDS", math.inf)
    url, log = postgres.new_database(), postgres.home / "log"
    stores = [PostgresStore(url) for _ in range(4)]
    for store in stores:
        await write(store, {b"a": ENTRY})
        with psycopg.connect(url) as winner:
            winner.execute("UPDATE vaylix_entries SET value = 'w'")
            call = asyncio.create_task(write(store, {b"a": ENTRY}))
            await until_waiting(url, 1)
        await call
    calls, logged = [], log.stat().st_size
    with psycopg.connect(url) as winner:
        winner.execute(locks.JOIN_QUEUE[1].sql)
        winner.execute("UPDATE vaylix_entries SET value = 'w'")
        for number, store in enumerate(stores):
            calls.append(asyncio.create_task(store.transact([b"a"], partial(append, number))))
            await until_waiting(url, len(calls))
    await asyncio.gather(*calls)
    assert (await stores[0].read([b"a"])).entries[b"a"].value == b"w0123"
    assert b"could not serialize" not in log.read_bytes()[logged:]
    for store in stores:
        await store.close()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "obstacle"),
    [
        ("stalled", "SELECT"),
        ("revoked", "REVOKE ALL ON FUNCTION pg_advisory_xact_lock(bigint) FROM PUBLIC"),
        ("hurried", "ALTER ROLE unqueued_hurried SET statement_timeout = '1s'"),
    ],
)
async def test_a_write_that_cannot_queue_goes_on(postgres, name, obstacle):
    url, role = postgres.new_database(), f"unqueued_{name}"
    await write(owner := PostgresStore(url), {b"a": ENTRY})
    await owner.close()
    postgres.execute(
        f"CREATE ROLE {role} LOGIN",
        f"GRANT ALL ON vaylix_entries, vaylix_care, vaylix_revisions TO {role}",
        "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC",
        obstacle,
        url=url,
    )
    store = PostgresStore(url.replace("user=vaylix", f"user={role}"))
    store._contended_until = math.inf
    with psycopg.connect(url) as stalled:
        stalled.execute(locks.JOIN_QUEUE[1].sql)
        await write(store, {b"b": ENTRY})
    assert store._unqueued_until > 0
    assert (await store.read([b"b"])).entries == {b"b": ENTRY}
    await store.close()


@pytest.mark.parametrize(("seconds", "is_reused"), [(60, True), (0, False)])
async def test_a_connection_is_replaced_after_its_idle_time(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, seconds: int, is_reused: bool
) -> None:
    monkeypatch.setattr(_pool, "IDLE_SECONDS_MAX", seconds)
    pool = _pool.Pool(postgres.new_database())
    pool.release(first := await pool.acquire())
    pool.release(second := await pool.acquire())
    assert (second is first, first.is_idle) == (is_reused, is_reused)
    await pool.close()


async def test_the_sweep_waits_for_no_locked_key(postgres: Postgres) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    await write(store, dict.fromkeys((b"a", b"b"), Entry(b"v", 1, 1)))
    with psycopg.connect(url) as other:
        other.execute(LOCK, [b"a"])
        assert await store.tend() == 1
    await store.close()


async def test_the_first_write_of_a_connection_is_not_aborted_by_a_sweep(
    postgres: Postgres,
) -> None:
    """Sweeps follow each other while many keys expire, so a retry would meet the next one."""
    url, log = postgres.new_database(), postgres.home / "log"
    store, logged = PostgresStore(url), log.stat().st_size
    await store.tend()
    await store.close()
    with psycopg.connect(url) as sweep:
        sweep.execute("UPDATE vaylix_care SET tended_at_ms = 1 WHERE id = 1")
        call = asyncio.create_task(write(store, {b"a": ENTRY}))
        await until_waiting(url, 1)
    await call
    await store.close()
    assert b"could not serialize" not in log.read_bytes()[logged:]


async def test_a_write_that_times_out_at_a_lock_has_changed_nothing_and_stops_waiting(
    postgres: Postgres, tmp_path: Path
) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    await write(store, {b"a": ENTRY})
    settings = Settings(
        data_engine="postgres", data_engine_url=url, replication_ack_timeout_ms=1000
    )
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        with psycopg.connect(url) as other:
            other.execute(LOCK, [b"a"])
            reply = await client.ask(vtp.Set(b"a", b"2"))
            assert reply.code == "SRV-003"
            assert "nothing was changed" in reply.message
            await until_waiting(url, 0)
    assert (await store.read([b"a"])).entries == {b"a": ENTRY}
    await store.close()


async def test_a_change_that_raises_is_rolled_back_and_keeps_its_connection(
    postgres: Postgres,
) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    with pytest.raises(ZeroDivisionError):
        await store.transact([b"a"], lambda _: 1 / 0)
    with psycopg.connect(url) as connection:
        states = connection.execute(
            "SELECT state = 'idle' FROM pg_stat_activity WHERE datname = current_database() "
            "AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        )
        assert states.fetchall() == [(True,)]
    await store.close()


async def test_first_connections_may_create_the_schema_at_once(postgres: Postgres) -> None:
    url = postgres.new_database()
    stores = [PostgresStore(url) for _ in range(6)]
    await asyncio.gather(*(write(store, {b"%d" % n: ENTRY}) for n, store in enumerate(stores)))
    assert len((await stores[0].scan(0, 10)).entries) == len(stores)
    for store in stores:
        await store.close()


def fail_first_creation(postgres: Postgres, url: str, condition: str) -> None:
    postgres.execute(
        "CREATE SEQUENCE tries",
        f"""CREATE FUNCTION lose() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
            IF nextval('tries') = 1 THEN RAISE {condition}; END IF;
        END $$""",
        "CREATE EVENT TRIGGER lose ON ddl_command_start EXECUTE FUNCTION lose()",
        url=url,
    )


@pytest.mark.parametrize("condition", ["unique_violation", "duplicate_table", "duplicate_object"])
async def test_each_way_of_losing_the_race_for_the_schema_is_retried(
    postgres: Postgres, condition: str
) -> None:
    url = postgres.new_database()
    fail_first_creation(postgres, url, condition)
    store = PostgresStore(url)
    assert await store.tend() == 0
    await store.close()


async def test_a_schema_that_cannot_be_created_is_reported(postgres: Postgres) -> None:
    url = postgres.new_database()
    fail_first_creation(postgres, url, "insufficient_privilege")
    with pytest.raises(EngineUnavailableError, match="insufficient_privilege"):
        await PostgresStore(url).tend()
