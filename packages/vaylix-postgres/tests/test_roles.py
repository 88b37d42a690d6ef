"""The role of the URL: its password, and its privileges."""

import os
import re
import secrets
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from vaylix_postgres import PostgresStore
from vaylix_server import Settings
from vaylix_server.errors import StartupError
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Entry

pytestmark = pytest.mark.medium

SET, GET = vtp.Set(b"k", b"1"), vtp.Get(b"k")


def settings_for(url, **others):
    return Settings(
        data_engine="postgres", data_engine_url=url, replication_ack_timeout_ms=20_000, **others
    )


async def test_no_server_serves_beside_unreadable_users(postgres, tmp_path):
    url = postgres.new_database()
    unshared = settings_for(url.replace("user=vaylix", "user=unshared"))
    async with serve_in_memory(tmp_path / "owner", settings_for(url)):
        grant = "GRANT ALL ON vaylix_entries, vaylix_care, vaylix_revisions TO unshared"
        postgres.execute("CREATE ROLE unshared LOGIN", grant, url=url)
    # Nothing is shared yet.
    async with serve_in_memory(tmp_path / "unshared", unshared) as server:
        assert await (await server.login()).ask(SET) == vtp.Ok()
    sharing = settings_for(url, share_users=True, password="shared secret 123")
    async with serve_in_memory(tmp_path / "owner", sharing):
        pass
    with pytest.raises(StartupError, match="ON vaylix_shared TO unshared") as refused:
        async with serve_in_memory(tmp_path / "own", replace(unshared, password="own secret 123")):
            pass
    postgres.execute(refused.value.remedy.split("`")[1], url=url)
    async with serve_in_memory(tmp_path / "unshared", unshared) as server:
        client = await server.login(password="shared secret 123")
        assert await client.ask(GET) == vtp.Value(b"1")


@pytest.mark.parametrize(
    ("revoked", "notices_failover"),
    [
        ("pg_proc, pg_sequence, pg_stat_activity", True),
        ("FUNCTION pg_terminate_backend, pg_try_advisory_xact_lock_shared(bigint)", True),
        ("FUNCTION pg_get_functiondef, pg_relation_size(regclass)", True),
        ("FUNCTION pg_is_in_recovery, pg_backend_pid", True),
        ("FUNCTION current_setting(text), strpos", True),
        ("FUNCTION pg_postmaster_start_time", False),
        ("FUNCTION has_function_privilege(text, text)", True),
        ("FUNCTION has_function_privilege(text, text), pg_backend_pid, strpos", True),
        ("FUNCTION has_function_privilege(text, text), pg_postmaster_start_time", False),
        ("FUNCTION pg_stat_get_bgwriter_stat_reset_time", False),
    ],
)
async def test_a_role_of_a_hardened_database_still_writes(postgres, revoked, notices_failover):
    url, role = postgres.new_database(), f"modest_{secrets.token_hex(4)}"
    owner = PostgresStore(url)
    await owner.tend()
    postgres.execute(
        f"CREATE ROLE {role} LOGIN",
        f"GRANT ALL ON vaylix_entries, vaylix_care, vaylix_revisions TO {role}",
        f"REVOKE ALL ON {revoked} FROM PUBLIC",
        url=url,
    )
    recorded_start = "SELECT tended_at_ms FROM vaylix_care WHERE id = 2"
    before = postgres.query(recorded_start, url)
    store = PostgresStore(url.replace("user=vaylix", f"user={role}"))
    await store.transact([b"k"], lambda _: {b"k": Entry(b"", 1, 1)})
    assert await store.tend() == 1
    assert (store.warning is None) == notices_failover
    assert postgres.query(recorded_start, url) == before
    await store.close()
    await owner.close()


async def test_a_role_without_the_start_time_creates_its_tables_and_gets_a_remedy(postgres):
    url = postgres.new_database()
    functions = "FUNCTION pg_postmaster_start_time, pg_stat_get_bgwriter_stat_reset_time"
    postgres.execute(
        "CREATE ROLE timeless LOGIN",
        "GRANT ALL ON SCHEMA public TO timeless",
        f"REVOKE ALL ON {functions} FROM PUBLIC",
        url=url,
    )

    async def warning_after_write():
        store = PostgresStore(url.replace("user=vaylix", "user=timeless"))
        await store.transact([b"k"], lambda _: {b"k": Entry(b"", 1, 1)})
        assert await store.tend() == 1
        await store.close()
        return store.warning

    named = re.findall(r"pg_\w+", await warning_after_write())
    postgres.execute(f"GRANT EXECUTE ON FUNCTION {', '.join(named)} TO timeless", url=url)
    assert await warning_after_write() is None


async def test_the_next_connection_takes_the_password_of_the_url_file(pair, tmp_path):
    database, file = pair.primary, tmp_path / "engine.url"
    database.execute("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'first'", "CREATE DATABASE other")
    (database.home / "data/pg_hba.conf").write_text(
        "local all app scram-sha-256\nlocal all all trust"
    )
    database.configure("log_connections", "on")
    url = database.url("postgres").replace("user=vaylix", "user=app&password=")

    async def reconnects(text):
        file.write_text(text)
        end = "SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = 'app'"
        database.execute(end)
        return await client.ask(GET) == vtp.Value(b"1")

    async with serve_in_memory(
        tmp_path, settings_for(url + "first", data_engine_url_file=file)
    ) as server:
        client = await server.login()
        assert await client.ask(SET) == vtp.Ok()
        assert await reconnects(url + "second"), "the file is ahead of the database"
        database.execute("ALTER ROLE app PASSWORD 'second'")
        for text in (url + "second", "", "no URL", url.replace("/postgres?", "/other?") + "second"):
            assert await reconnects(text), text
        # A pipe, which has no writer any more.
        file.unlink()
        os.mkfifo(file)
        pair.restart_primary("fast")
        assert await client.ask(GET) == vtp.Value(b"1")


async def test_a_read_only_database_answers_the_reads_beside_a_refused_write(postgres, tmp_path):
    url = postgres.new_database()
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        assert await (await server.login()).ask(SET) == vtp.Ok()
    read_only = settings_for(url + "&options=-cdefault_transaction_read_only%3Don")
    async with serve_in_memory(tmp_path, read_only) as server:
        client = await server.login()
        refusal, *reads = await client.ask_all([vtp.Del((b"k",)), GET, vtp.Count()])
        assert "read-only transaction" in refusal.message
        assert reads == [vtp.Value(b"1"), vtp.CountReply(1)]
        assert b'"key":"k"' in (await client.ask(vtp.Backup())).data
