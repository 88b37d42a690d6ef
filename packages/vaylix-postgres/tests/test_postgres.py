"""The engine `postgres` meets the contract of data engines, and reports its failures."""

from __future__ import annotations

import asyncio
import signal
import socket
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import psycopg
import pytest

import vaylix_protocol as vtp
from vaylix_postgres import PostgresStore, _store, vaylix_data_engines
from vaylix_postgres._postgres import dialect, revisions
from vaylix_server.settings import Settings
from vaylix_server.testing import (
    ENGINE_CHECKS,
    EngineUnderTest,
    ServerProcess,
    WireClient,
    serve_in_memory,
)
from vaylix_storage import Entry

if TYPE_CHECKING:
    from support.postgres import Postgres


def settings_for(url: str, timeout_ms: int = 20_000) -> Settings:
    return Settings(
        data_engine="postgres", data_engine_url=url, replication_ack_timeout_ms=timeout_ms
    )


async def facts_of(client: WireClient) -> dict[bytes, bytes]:
    reply = await client.ask(vtp.Health())
    return dict(reply.pairs)


async def until_healthy(client: WireClient) -> None:
    while (await facts_of(client))[b"status"] != b"ready":
        await asyncio.sleep(0.05)


@pytest.mark.medium
@pytest.mark.parametrize("check", ENGINE_CHECKS)
async def test_it_passes_the_engine_checks(check, postgres: Postgres) -> None:
    (engine,) = vaylix_data_engines()
    await check(EngineUnderTest(engine=engine, url=postgres.new_database()))


async def test_a_restart_between_two_requests_is_not_noticed(
    postgres: Postgres, tmp_path: Path
) -> None:
    async with serve_in_memory(tmp_path, settings_for(postgres.new_database())) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"a", b"1")) == vtp.Ok()
        postgres.stop()
        postgres.start()
        assert await client.ask(vtp.Get(b"a")) == vtp.Value(b"1")
        assert await client.ask(vtp.Incr(b"a")) == vtp.Integer(2)


async def test_an_unreachable_engine_is_reported_and_reconnected(
    postgres: Postgres, tmp_path: Path
) -> None:
    url = postgres.new_database()
    postgres.stop("immediate")
    try:
        async with serve_in_memory(tmp_path, settings_for(url)) as server:
            client = await server.login()
            reply = await client.ask(vtp.Set(b"a", b"1"))
            assert reply.code == "SRV-003"
            assert b"connection" in (await facts_of(client))[b"reason"]
            postgres.start()
            await until_healthy(client)
            assert await client.ask(vtp.Set(b"a", b"1")) == vtp.Ok()
    finally:
        # A failure above must not take it from the other tests.
        if not (postgres.home / "data" / "postmaster.pid").exists():
            postgres.start()


FULL = """
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    RAISE EXCEPTION 'could not extend file: No space left on device' USING ERRCODE = 'disk_full';
END $$"""
TROUBLES = {
    "full": (
        [
            FULL,
            "CREATE TRIGGER f BEFORE INSERT ON vaylix_entries EXECUTE FUNCTION fail()",
            "CREATE TRIGGER f BEFORE INSERT ON vaylix_care EXECUTE FUNCTION fail()",
        ],
        ["DROP FUNCTION fail CASCADE"],
        "No space left on device",
    ),
    "read-only": (
        ["ALTER SYSTEM SET default_transaction_read_only = on", "SELECT pg_reload_conf()"],
        [
            "SET default_transaction_read_only = off",
            "ALTER SYSTEM RESET default_transaction_read_only",
            "SELECT pg_reload_conf()",
        ],
        "read-only transaction",
    ),
}


@pytest.mark.parametrize("trouble", TROUBLES)
async def test_reads_go_on_while_nothing_can_be_written(
    postgres: Postgres, tmp_path: Path, trouble: str
) -> None:
    begin, end, why = TROUBLES[trouble]
    url = postgres.new_database()
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"a", b"1")) == vtp.Ok()
        postgres.execute(*begin, url=url)
        try:
            # The signal to read the configuration again may come late.
            while isinstance(reply := await client.ask(vtp.Set(b"a", b"2")), vtp.Ok):
                await asyncio.sleep(0.05)
            assert reply.code == "SRV-003"
            assert why in reply.message
            assert why.encode() in (await facts_of(client))[b"reason"]
            assert isinstance(await client.ask(vtp.Get(b"a")), vtp.Value)
        finally:
            postgres.execute(*end, url=url)
        await until_healthy(client)
        assert await client.ask(vtp.Set(b"a", b"3")) == vtp.Ok()


async def test_a_foreign_lock_delays_clients_only_until_the_timeout(
    postgres: Postgres, tmp_path: Path
) -> None:
    url = postgres.new_database()
    async with serve_in_memory(tmp_path, settings_for(url, timeout_ms=1000)) as server:
        client = await server.login()
        await until_healthy(client)
        with psycopg.connect(url) as other:
            other.execute("LOCK TABLE vaylix_entries")
            reply = await client.ask(vtp.Get(b"a"))
            assert reply.code == "SRV-003"
            assert "no answer in 1 seconds" in reply.message
            assert await client.ask(vtp.Ping()) == vtp.Value(b"PONG")
        await until_healthy(client)
        assert await client.ask(vtp.Get(b"a")) == vtp.NotFound()


async def test_a_connection_that_breaks_in_the_commit_leaves_the_outcome_unknown(
    postgres: Postgres, tmp_path: Path
) -> None:
    url = postgres.new_database()
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"a", b"1")) == vtp.Ok()
        postgres.execute(
            """CREATE FUNCTION cut() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                PERFORM pg_terminate_backend(pg_backend_pid());
                PERFORM pg_sleep(1);
                RETURN NULL;
            END $$""",
            "CREATE CONSTRAINT TRIGGER cut AFTER INSERT OR UPDATE ON vaylix_entries "
            "DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION cut()",
            url=url,
        )
        reply = await client.ask(vtp.Set(b"a", b"2"))
        assert reply.code == "SRV-005"
        assert "during the commit" in reply.message
        postgres.execute("DROP FUNCTION cut CASCADE", url=url)
        await until_healthy(client)
        assert await client.ask(vtp.Get(b"a")) == vtp.Value(b"1")


@pytest.mark.parametrize(
    ("sqlstate", "code"),
    [("08006", "SRV-005"), ("40003", "SRV-005"), ("XX000", "SRV-005"), ("23505", "SRV-003")],
)
async def test_only_a_certain_rollback_of_a_commit_tells_the_client_to_try_again(
    postgres: Postgres, tmp_path: Path, sqlstate: str, code: str
) -> None:
    url = postgres.new_database()
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        client = await server.login()
        assert await client.ask(vtp.Set(b"a", b"1")) == vtp.Ok()
        postgres.execute(
            "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS "
            f"$$ BEGIN RAISE SQLSTATE '{sqlstate}'; END $$",
            "CREATE CONSTRAINT TRIGGER fail AFTER INSERT OR UPDATE ON vaylix_entries "
            "DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fail()",
            url=url,
        )
        assert (await client.ask(vtp.Set(b"a", b"2"))).code == code


async def test_a_cancelled_call_leaves_no_transaction_behind(postgres: Postgres) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    await store.tend()
    with psycopg.connect(url) as other:
        other.execute("LOCK TABLE vaylix_entries")
        call = asyncio.create_task(store.transact([b"a"], lambda _: {b"a": Entry(b"1", 1, 0)}))
        await asyncio.sleep(0.2)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
    assert (await store.read([b"a"])).entries == {}
    await store.close()


@pytest.mark.medium
def test_no_secret_is_shown(tmp_path: Path) -> None:
    file = tmp_path / "engine.url"
    # Nothing listens in a new directory.
    file.write_text(f"postgresql://u:pa55word@/d?host={tmp_path}\n")
    flags = ["--data-engine", "postgres", "--data-engine-url-file", str(file)]
    with ServerProcess(tmp_path / "data", *flags) as server:
        server.signal(signal.SIGTERM)
        _, errors = server.wait()
        output = "\n".join([*server.lines, errors])
    assert "data_engine: postgres: " in output
    assert "pa55word" not in output
    with pytest.raises(ValueError, match="expected postgresql://") as caught:
        PostgresStore("host=h pa55word")
    assert "pa55word" not in str(caught.value)


@pytest.mark.parametrize("password", ["pa@55word", "55word/pa"])
def test_a_password_that_would_be_shown_as_host_or_port_is_refused(password: str) -> None:
    with pytest.raises(ValueError, match="%40") as caught:
        PostgresStore(f"postgresql://u:{password}@127.0.0.1:5432/d")
    assert "55word" not in str(caught.value)
    PostgresStore("postgresql://u:pa%4055word@127.0.0.1:5432,[::1]/d")


async def test_the_sweep_reads_no_key_that_is_still_alive(postgres: Postgres) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    keys = [b"%d" % number for number in range(2000)]
    await store.transact(keys, lambda _: dict.fromkeys(keys, Entry(b"v", 1, 2**60)))
    await store.close()
    with psycopg.connect(url) as connection:
        removal = dialect.Postgres().statement(dialect._REMOVE_EXPIRED % revisions.NOW)
        for statement in (*dialect.Postgres.begin_write[1:], *dialect._BEGIN_SWEEP):
            connection.execute(statement.sql)
        plan = connection.execute(b"EXPLAIN ANALYZE " + removal.sql).fetchall()
    assert "Rows Removed" not in str(plan)


async def test_an_unresponsive_host_is_skipped(postgres: Postgres, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = f"port={silent.getsockname()[1]},5432&host=127.0.0.1,"
        url = postgres.new_database().replace("host=", hosts)
        async with serve_in_memory(tmp_path, settings_for(url, timeout_ms=10_000)) as server:
            assert await (await server.login()).ask(vtp.Set(b"a", b"1")) == vtp.Ok()


async def test_a_server_that_stops_in_a_transaction_loses_its_locks(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = postgres.new_database()
    stopped, other = PostgresStore(url), PostgresStore(url)
    has_written = asyncio.Event()

    async def stop(*_: object) -> None:
        has_written.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(_store, "commit", stop)
        call = asyncio.create_task(stopped.transact([b"a"], lambda _: {b"a": Entry(b"1", 1, 0)}))
        await has_written.wait()
    async with asyncio.timeout(30):
        await other.transact([b"a"], lambda _: {b"a": Entry(b"2", 1, 0)})
    call.cancel()
    await asyncio.wait([call])
    await other.close()


async def test_many_scans_at_once_take_few_connections(postgres: Postgres, tmp_path: Path) -> None:
    url = postgres.new_database()
    settings = replace(settings_for(url), disable_auth=True)
    async with serve_in_memory(tmp_path, settings) as server:
        clients = [await server.handshake() for _ in range(20)]
        pages = await asyncio.gather(*(client.ask(vtp.Scan(0)) for client in clients))
        assert pages == [vtp.ScanPage(0, ())] * 20
        with psycopg.connect(url) as connection:
            query = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database()"
            assert connection.execute(query).rowcount <= 7
