"""The engine relies on no session state, so it works behind a pooler in transaction mode."""

from __future__ import annotations

import asyncio
import re
import secrets
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pytest

from vaylix_postgres import PostgresStore, vaylix_data_engines
from vaylix_postgres._postgres.dialect import _LOCK
from vaylix_postgres._postgres.dialect import Postgres as PostgresDialect
from vaylix_server.interfaces import EngineKeys, SharedRow
from vaylix_server.testing import ENGINE_CHECKS, EngineUnderTest
from vaylix_storage import Entry

if TYPE_CHECKING:
    from support.postgres import Postgres

SESSION_STATE = b"""
SELECT name FROM pg_settings WHERE source = 'session'
UNION ALL SELECT name FROM pg_prepared_statements
UNION ALL SELECT name FROM pg_cursors
UNION ALL SELECT 'a lock' FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
UNION ALL SELECT 'a setting' WHERE current_setting('vaylix.assigns_revisions', true) <> ''
UNION ALL SELECT 'a temporary table' WHERE pg_my_temp_schema() <> 0"""
CHECKS = {check.__name__: check for check in ENGINE_CHECKS}


@dataclass
class Proxy:
    """Relays the protocol, and resets the session after each transaction, as a pooler may."""

    socket: str
    url: str = ""
    rewrite: Callable[[bytes], bytes] = lambda sql: sql
    statements: list[bytes] = field(default_factory=list)
    round_trips: int = 0
    # What transactions have left in their sessions.
    left_behind: list[bytes] = field(default_factory=list)
    relays: list[asyncio.Task[None]] = field(default_factory=list)

    async def relay(self, client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        self.relays.append(asyncio.current_task())
        server, to_server = await asyncio.open_unix_connection(self.socket)
        length = await client.readexactly(4)
        to_server.write(length + await client.readexactly(int.from_bytes(length) - 4))
        await asyncio.gather(
            self._requests(client, to_server), self._replies(server, to_server, to_client)
        )

    async def _requests(self, client: asyncio.StreamReader, out: asyncio.StreamWriter) -> None:
        async for kind, body in messages(client):
            if kind in b"PQ":
                self.statements.append(body)
            self.round_trips += kind in b"SQ"
            out.write(message(kind, self.rewrite(body) if kind in b"PQ" else body))
        out.close()

    async def _replies(
        self,
        server: asyncio.StreamReader,
        to_server: asyncio.StreamWriter,
        out: asyncio.StreamWriter,
    ) -> None:
        own_queries = 0
        async for kind, body in messages(server):
            if own_queries:
                if kind in b"DE":
                    self.left_behind.append(body)
                own_queries -= kind == b"Z"
                if own_queries:
                    continue
            elif (kind, body) == (b"Z", b"I"):
                own_queries = 2
                for query in (SESSION_STATE, b"DISCARD ALL"):
                    to_server.write(message(b"Q", query + b"\0"))
                continue
            out.write(message(kind, body))
        out.close()


def message(kind: bytes, body: bytes) -> bytes:
    return kind + (len(body) + 4).to_bytes(4) + body


async def messages(reader: asyncio.StreamReader) -> AsyncIterator[tuple[bytes, bytes]]:
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            head = await reader.readexactly(5)
            yield head[:1], await reader.readexactly(int.from_bytes(head[1:]) - 4)


@asynccontextmanager
async def proxy_for(postgres: Postgres) -> AsyncIterator[Proxy]:
    proxy = Proxy(f"{postgres.home}/.s.PGSQL.5432")
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        proxy.url = postgres.new_database().replace(str(postgres.home), home)
        async with await asyncio.start_unix_server(proxy.relay, f"{home}/.s.PGSQL.5432"):
            try:
                yield proxy
            finally:
                await asyncio.gather(*proxy.relays)


@pytest.mark.medium
@pytest.mark.parametrize(
    "name", ["check_scans_in_order", "check_prevents_write_skew", "check_revisions_follow_values"]
)
async def test_no_transaction_needs_or_leaves_session_state(postgres: Postgres, name: str) -> None:
    (engine,) = vaylix_data_engines()
    async with proxy_for(postgres) as proxy:
        await CHECKS[name](EngineUnderTest(engine=engine, url=proxy.url))
    assert proxy.left_behind == []


async def test_the_checks_fail_with_snapshot_isolation_and_no_locks(postgres: Postgres) -> None:
    (engine,) = vaylix_data_engines()
    async with proxy_for(postgres) as proxy:
        proxy.rewrite = lambda sql: sql.replace(PostgresDialect().statement(_LOCK).sql, b"")
        with pytest.raises(AssertionError, match="write skew"):
            await CHECKS["check_prevents_write_skew"](EngineUnderTest(engine=engine, url=proxy.url))


async def test_a_read_is_read_only_and_takes_one_round_trip_and_a_write_two(
    postgres: Postgres,
) -> None:
    async with proxy_for(postgres) as proxy:
        store = PostgresStore(proxy.url)
        await store.tend()
        counts, read_only = [], []
        with_revisions = EngineKeys(
            [b"a"], without_value=(), value_bytes_max=9, with_revisions=True, revision_count=1
        )
        for call in (
            store.read([b"a"]),
            store.scan(0, 1),
            store.transact([b"a", b"b"], lambda _: {b"a": Entry(b"1", 1, 0), b"b": None}),
            store.transact(with_revisions, lambda _: {b"a": Entry(b"2", 2, 0)}),
        ):
            proxy.round_trips, proxy.statements = 0, []
            await call
            counts.append(proxy.round_trips)
            read_only.append(b"transaction_read_only = on" in b"".join(proxy.statements))
        await store.close()
    assert counts == [1, 1, 2, 2]
    assert read_only == [True, True, False, False]


@pytest.mark.medium
@pytest.mark.parametrize(
    "change",
    [
        "SELECT",
        "DROP TABLE vaylix_servers",
        "DROP TABLE vaylix_servers, vaylix_shared",
        """REVOKE ALL ON pg_sequence, pg_stat_activity FROM PUBLIC;
        REVOKE ALL ON FUNCTION pg_postmaster_start_time, pg_backend_pid, pg_is_in_recovery,
            pg_get_functiondef, pg_try_advisory_xact_lock_shared(bigint),
            pg_relation_size(regclass) FROM PUBLIC""",
    ],
    ids=["current tables", "tables of 0.13", "tables of 0.12", "hardened role"],
)
async def test_a_new_connection_needs_no_more_round_trips_than_in_0_13(postgres, change):
    """They share one timeout with the call, so more would exclude a distant database."""
    role = f"distant_{secrets.token_hex(4)}"
    async with proxy_for(postgres) as proxy:
        owner = PostgresStore(proxy.url)
        await owner.tend()
        await owner.close()
        postgres.execute(
            f"CREATE ROLE {role} LOGIN",
            f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}",
            f"GRANT ALL ON vaylix_revisions TO {role}",
            change,
            url=re.sub("host=[^&]*", f"host={postgres.home}", proxy.url),
        )
        store = PostgresStore(proxy.url.replace("user=vaylix", f"user={role}"))
        counts = []
        for call in (
            store.read([b"a"]),
            store.transact([b"a"], lambda _: {b"a": Entry(b"1", 1, 0)}),
            store.tend(),
        ):
            await store.close()
            proxy.round_trips = 0
            await call
            counts.append(proxy.round_trips)
        await store.close()
    assert counts == [3, 5, 4]


async def test_a_role_that_may_not_ask_for_privileges_is_refused_each_function_once(postgres):
    role = f"distant_{secrets.token_hex(4)}"
    async with proxy_for(postgres) as proxy:
        postgres.execute(
            f"CREATE ROLE {role} LOGIN",
            f"GRANT ALL ON SCHEMA public TO {role}",
            """REVOKE ALL ON FUNCTION has_function_privilege(text, text), pg_backend_pid,
                pg_get_functiondef, pg_try_advisory_xact_lock_shared(bigint) FROM PUBLIC""",
            url=re.sub("host=[^&]*", f"host={postgres.home}", proxy.url),
        )
        store = PostgresStore(proxy.url.replace("user=vaylix", f"user={role}"))
        for _ in range(2):
            proxy.round_trips = 0
            await store.read([b"a"])
            await store.close()
    assert proxy.round_trips == 4


# A deferred trigger runs within COMMIT, so it sees the setting that decides.
RECORDER = """
CREATE TABLE commits (setting text);
CREATE TABLE changes ();
CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO commits VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER record AFTER INSERT ON changes INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION record();
CREATE FUNCTION note_ddl() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO changes DEFAULT VALUES; END $$;
CREATE EVENT TRIGGER note_ddl ON ddl_command_end
    WHEN TAG IN ('CREATE TABLE', 'ALTER TABLE') EXECUTE FUNCTION note_ddl()"""
WATCH = """
CREATE CONSTRAINT TRIGGER record AFTER INSERT OR UPDATE OR DELETE ON {} INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION record()"""


async def pages():
    yield {b"b": Entry(b"2", 1, 0)}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("configured", "expected"),
    [("off", "on"), ("local", "local"), ("remote_apply", "remote_apply")],
)
async def test_each_write_turns_off_into_on_and_keeps_other_values_behind_a_pooler(
    postgres, configured, expected
):
    def settings() -> set[str]:
        return {each for (each,) in postgres.query("DELETE FROM commits RETURNING setting", url)}

    async with proxy_for(postgres) as proxy:
        database = proxy.url.partition("?")[0].rpartition("/")[2]
        url = postgres.url(database)
        setting = f"ALTER DATABASE {database} SET synchronous_commit = {configured}"
        postgres.execute(RECORDER, setting, url=url)
        store = PostgresStore(proxy.url)
        try:
            await store.read([b"a"])
            assert settings() == {expected}, "creation and migration"
            tables = ("entries", "shared", "care", "servers")
            postgres.execute(*(WATCH.format(f"vaylix_{each}") for each in tables), url=url)
            for write in (
                lambda: store.transact([b"a"], lambda _: {b"a": Entry(b"1", 1, 0)}),
                lambda: store.swap_shared(0, SharedRow(revision=1, content=b"users")),
                lambda: store.replace_all(pages(), 0),
                store.tend,
            ):
                await write()
                assert settings() == {expected}
            await store.report_server("a", b"report")
            assert settings() == {"off"}, "no reply depends on a report"
            postgres.execute(
                "DROP TABLE vaylix_shared",
                "ALTER TABLE vaylix_entries DROP kind, DROP kind_revision",
                "DELETE FROM commits",
                url=url,
            )
            await store.close()
            store = PostgresStore(proxy.url)
            await store.upgrade(lambda _: None)
            assert settings() == {expected}, "upgrades"
        finally:
            await store.close()
    assert proxy.left_behind == []
