"""Dumps, encryption and unreadable shared users on CockroachDB."""

import asyncio
import json

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.released_engine import opened, released_store  # noqa: F401  # A fixture.
from vaylix_postgres import PostgresStore, _cockroach
from vaylix_server import Settings
from vaylix_server.cli.command import root_command
from vaylix_server.errors import StartupError
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Entry

SET, GET = vtp.Set(b"k", b"secret"), vtp.Get(b"k")


def settings_for(url, **others):
    return Settings(
        data_engine="postgres", data_engine_url=url, replication_ack_timeout_ms=60_000, **others
    )


async def tool(url, key, command):
    flags = ["--data-engine=postgres", f"--data-engine-url={url}", f"--data-engine-key-file={key}"]
    return await asyncio.to_thread(CliRunner().invoke, root_command(), [*flags, "engine", command])


async def test_a_new_database_is_encrypted_and_makes_dumps(
    cockroach,
    released_store,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    url, key = cockroach.url(database := cockroach.new_database()), tmp_path / "engine.key"
    with monkeypatch.context() as patch:
        patch.setattr(_cockroach, "_SEAL", (*_cockroach._SEAL[:-1], b"SELECT interrupted"))
        assert "keep the key file, and run this again" in (await tool(url, key, "encrypt")).output
    assert (await tool(url, key, "encrypt")).exit_code == 0
    settings = settings_for(url, data_engine_key_file=key, share_users=True)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        *replies, dump = await client.ask_all([SET, GET, vtp.Count(), vtp.Backup()])
        assert replies == [vtp.Ok(), vtp.Value(b"secret"), vtp.CountReply(1)]
        assert [each["key"] for each in json.loads(dump.data)["entries"]] == ["k"]
        refusals = await client.ask_all([vtp.Restore(dump.data.decode()), vtp.Clear()])
        assert {each.code for each in refusals} == {vtp.ErrorCode.UNSUPPORTED_COMMAND.code}
    ((stored,),) = cockroach.sql("SELECT value FROM vaylix_sealed", database)
    assert b"secret" not in stored
    async with opened(released_store(url)) as old:
        with pytest.raises(EngineUnavailableError):
            await old.transact([b"k"], lambda _: {b"k": Entry(b"clear", 1, 0)})
    assert "none decrypted" in (await tool(url, key, "decrypt")).output


async def test_a_database_with_keys_is_not_encrypted(cockroach, tmp_path):
    url, entries = cockroach.url(cockroach.new_database()), {b"k": Entry(b"1", 1, 0)}
    async with opened(PostgresStore(url)) as store:
        await store.transact([b"k"], lambda _: entries)
        assert "`vaylix-client export`" in (await tool(url, tmp_path / "key", "encrypt")).output
        assert (await store.read([b"k"])).entries == entries


async def test_the_grants_of_the_database_open_no_table_of_an_encryption(cockroach, tmp_path):
    url = cockroach.url(database := cockroach.new_database())
    async with opened(PostgresStore(url)) as store:
        await store.tend()
    for sql in (
        *(f"CREATE USER {name}" for name in ("revoked", "reader", "app", "guest")),
        f"GRANT ALL ON DATABASE {database} TO revoked, reader",
        "GRANT SELECT ON vaylix_entries TO reader, guest",
        "GRANT ALL ON vaylix_entries TO app",
        "DROP TABLE vaylix_shared",
    ):
        cockroach.sql(sql, database)
    assert (await tool(url, tmp_path / "key", "encrypt")).exit_code == 0
    of_app = {("app", each) for each in ("SELECT", "INSERT", "UPDATE", "DELETE")}
    for table, readers in ("vaylix_keys", ["reader", "guest"]), ("vaylix_shared", ["reader"]):
        grants = {row[-2:] for row in cockroach.sql(f"SHOW GRANTS ON {table}", database)}
        of_readers = {(name, "SELECT") for name in readers}
        assert grants == {("admin", "ALL"), ("root", "ALL"), *of_readers, *of_app}


async def test_the_default_password_serves_only_until_unreadable_users_exist(cockroach, tmp_path):
    url = cockroach.url(database := cockroach.new_database())
    narrow = settings_for(url.replace("root@", "narrow@"))
    async with serve_in_memory(tmp_path / "owner", settings_for(url)):
        cockroach.sql("CREATE USER narrow", database)
        cockroach.sql("GRANT ALL ON vaylix_entries, vaylix_due TO narrow", database)
    async with serve_in_memory(tmp_path / "narrow", narrow) as server:
        assert await (await server.login()).ask(SET) == vtp.Ok()
    async with serve_in_memory(tmp_path / "owner", settings_for(url, share_users=True)):
        pass
    with pytest.raises(StartupError, match="ON vaylix_shared TO narrow"):
        async with serve_in_memory(tmp_path / "narrow", narrow):
            pass
