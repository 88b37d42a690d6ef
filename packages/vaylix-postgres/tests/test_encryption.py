"""`vaylix engine encrypt`, `decrypt` and `rewrap` on PostgreSQL."""

import asyncio
import secrets
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.released_engine import opened, released_store  # noqa: F401  # A fixture.
from support.whole_engine import login_with_kinds
from vaylix_postgres import PostgresStore
from vaylix_postgres._connection import Statement
from vaylix_postgres._postgres import bulk
from vaylix_postgres._sealing import key_change
from vaylix_protocol import hashes
from vaylix_server import Settings
from vaylix_server.cli.command import root_command
from vaylix_server.errors import StartupError
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Entry

pytestmark = pytest.mark.medium

SECRET, USER = b"a-secret-value", "a-secret-user"
KEYS = vtp.Read((b"text", b"empty", b"large", b"hash"))
WRITES = [
    vtp.MSet(((b"text", SECRET), (b"empty", b""), (b"large", SECRET * 9000))),
    vtp.SetTyped(b"hash", hashes.encode_hash({b"field": SECRET}), hashes.KIND),
    vtp.Expire(b"hash", 3600),
    vtp.CreateUser(USER, "app secret 12345"),
]


class Site:
    def __init__(self, postgres, path):
        self.postgres, self.path, self.key = postgres, path, path / "engine.key"
        self.url = postgres.new_database()
        self._count = 0

    def serve(self, key=None, **changes):
        self._count += 1
        settings = Settings(
            data_engine="postgres",
            data_engine_url=self.url,
            data_engine_key_file=key,
            share_users=True,
            replication_ack_timeout_ms=20_000,
        )
        return serve_in_memory(self.path / str(self._count), replace(settings, **changes))

    async def tool(self, *words, key=None, code=0):
        flags = ["--data-engine=postgres", f"--data-engine-url={self.url}"]
        flags.append(f"--data-engine-key-file={key or self.key}")
        done = await asyncio.to_thread(
            CliRunner().invoke, root_command(), [*flags, "engine", *words]
        )
        assert done.exit_code == code, done.output
        return done.output

    async def items(self, key=None, writes=(), **changes):
        async with self.serve(key, **changes) as server:
            *replies, found = await (await login_with_kinds(server)).ask_all([*writes, KEYS])
            assert not [reply for reply in replies if isinstance(reply, vtp.ErrorReply)]
            await server.login(USER, "app secret 12345")
        return found.items

    def role(self, *statements):
        """Return the URL of a new role, which the statements call `{role}`."""
        role = f"role_{secrets.token_hex(4)}"
        statements = ("CREATE ROLE {role} LOGIN", *statements)
        self.postgres.execute(*(each.format(role=role) for each in statements), url=self.url)
        return self.url.replace("user=vaylix", f"user={role}")

    def table_files(self):
        """Return the content of the files of our tables and the statistics, with dead rows."""
        self.postgres.execute("CHECKPOINT")
        query = """
            SELECT pg_relation_filepath(oid) FROM pg_class WHERE relkind IN ('r', 't') AND (
                relname ~ '^(vaylix|pg_statistic)' OR oid IN (
                    SELECT reltoastrelid FROM pg_class WHERE relname ~ '^(vaylix|pg_statistic)'))"""
        paths = [
            Path(self.postgres.home, "data", *row) for row in self.postgres.query(query, self.url)
        ]
        return b"".join(path.read_bytes() for path in paths)


@pytest.fixture
def site(postgres, tmp_path):
    return Site(postgres, tmp_path)


async def test_encryption_keeps_keys_and_users_and_leaves_nothing_readable(site):
    items = await site.items(writes=WRITES)
    assert all(text in site.table_files() for text in (SECRET, USER.encode()))
    site.postgres.execute("ANALYZE", url=site.url)
    output = await site.tool("encrypt")
    assert output == f"encrypted; start all servers with --data-engine-key-file {site.key}\n"
    assert await site.items(site.key) == items
    items = await site.items(site.key, WRITES[:3])
    assert not any(text in site.table_files() for text in (SECRET, USER.encode()))
    site.url = site.postgres.restored_copy(site.url)
    assert await site.items(site.key) == items
    await site.tool("decrypt")
    assert await site.items() == items


async def test_two_tools_that_remove_each_others_key_leave_one(postgres, monkeypatch):
    url, keys, has_read = postgres.new_database(), (b"1234first", b"1234second"), set()

    async def after_both_have_read(connection, kept, added):
        change = await key_change(connection, kept, added)
        has_read.add(kept)
        while len(has_read) < len(keys):
            await asyncio.sleep(0.01)
        return change

    async with opened(PostgresStore(url)) as store:
        await store.convert(dict, bytes, keys[0])
    async with opened(PostgresStore(url)) as store:
        store.expect_sealed()
        await store.change_wrapped_keys(*keys)
        monkeypatch.setattr("vaylix_postgres._store.key_change", after_both_have_read)
        removals = (store.change_wrapped_keys(kept, None) for kept in keys)
        outcomes = await asyncio.gather(*removals, return_exceptions=True)
        assert await store.wrapped_keys() == [keys[outcomes.index(None)]]


async def test_no_server_without_the_key_reads_or_writes(site, released_store):  # noqa: F811
    async with site.serve() as running, opened(released_store(site.url)) as old:
        await old.tend()
        client = await running.login()
        await site.tool("encrypt")
        for command in (vtp.Get(b"k"), vtp.Set(b"k", SECRET), vtp.CreateRole("more")):
            assert (await client.ask(command)).code == "SRV-003"
        # The first call has a connection from before.
        for _ in range(2):
            with pytest.raises(EngineUnavailableError):
                await old.transact([b"k"], lambda _: {b"k": Entry(SECRET, 1, 0)})
    with pytest.raises(StartupError, match="are encrypted; set --data-engine-key-file"):
        await site.items()
    assert SECRET not in site.table_files()
    assert not site.postgres.query(
        "SELECT FROM pg_class WHERE relname = 'vaylix_entries'", site.url
    )


async def test_a_key_file_for_clear_data_names_the_command(site):
    with pytest.raises(StartupError, match="not encrypted; run `vaylix engine encrypt` first"):
        await site.items(site.key)
    assert "are not encrypted" in await site.tool("decrypt", code=1)
    await site.tool("encrypt")
    other = site.path / "other.key"
    assert "are encrypted; nothing was changed" in await site.tool("encrypt", key=other, code=1)
    assert not other.exists()


async def test_a_rewrap_to_the_same_key_fails(site):
    await site.tool("encrypt")
    (copy := site.path / "copy.key").write_bytes(site.key.read_bytes())
    assert "the key would not change" in await site.tool("rewrap", "--add", str(copy), code=2)


async def test_a_key_file_is_replaced_while_servers_run(site):
    await site.tool("encrypt")
    items, new = await site.items(site.key, WRITES), site.path / "new.key"
    async with site.serve(site.key) as running:
        await site.tool("rewrap", "--add", str(new))
        assert await site.items(site.key) == await site.items(new) == items
        await site.tool("rewrap", key=new)
        assert (await (await login_with_kinds(running)).ask(KEYS)).items == items
    assert "holds another key" in await site.tool("rewrap", code=1)
    assert await site.items(new) == items


async def test_an_encryption_that_fails_at_its_end_changes_nothing(site, monkeypatch):
    monkeypatch.setattr(bulk, "LOCK_SECONDS", 0.05)
    items = await site.items(writes=WRITES)
    with psycopg.connect(site.url) as dump:
        dump.execute("SELECT FROM vaylix_entries")
        assert "such as a restore or a dump; nothing was changed" in await site.tool(
            "encrypt", code=1
        )
    assert await site.items() == items


async def test_a_connection_that_is_lost_after_the_commit_does_not_hide_the_encryption(
    site, monkeypatch
):
    disconnect = Statement(b"SELECT pg_terminate_backend(pg_backend_pid())")
    monkeypatch.setattr(bulk, "_VACUUM_SHARED", disconnect)
    items = await site.items(writes=WRITES)
    assert "keep the key file, and run this again" in await site.tool("encrypt", code=1)
    assert await site.items(site.key) == items


async def test_old_tables_are_upgraded_and_keep_their_owner_and_grants(site, released_store):  # noqa: F811
    database = site.url.partition("///")[2].partition("?")[0]
    site.postgres.execute(
        *(f"CREATE ROLE {name}_{database} LOGIN" for name in ("owner", "app", "backup")),
        f"GRANT CREATE ON SCHEMA public TO owner_{database}",
        url=site.url,
    )
    owner, app, backup = (
        site.url.replace("user=vaylix", f"user={name}_{database}")
        for name in ("owner", "app", "backup")
    )
    async with opened(released_store(owner)) as old:
        await old.tend()
    async with opened(PostgresStore(owner)) as store:
        await store.upgrade(lambda _: None)
    for privileges, role in (("ALL", "app"), ("SELECT", "backup")):
        for kind in ("TABLES", "SEQUENCES"):
            grant = f"GRANT {privileges} ON ALL {kind} IN SCHEMA public TO {role}_{database}"
            site.postgres.execute(grant, url=owner)
    site.postgres.execute("DROP INDEX vaylix_entries_key", "DROP TABLE vaylix_servers", url=owner)
    await site.tool("encrypt")
    items = await site.items(site.key, WRITES, data_engine_url=app)
    dumped = site.postgres.dump(backup, "--exclude-table=vaylix_servers")
    assert (b"large".hex().encode() in dumped, SECRET.hex().encode() in dumped) == (True, False)
    site.url = owner
    await site.tool("decrypt")
    assert await site.items(data_engine_url=app) == items


@pytest.mark.parametrize("obstacle", ["a role that does not own the database", "an old snapshot"])
async def test_the_command_prints_the_statement_for_clear_samples_that_remain(site, obstacle):
    owner = site.url
    if "role" in obstacle:
        site.url = site.role("GRANT CREATE ON SCHEMA public TO {role}")
    await site.items(writes=WRITES)
    site.postgres.execute("ANALYZE vaylix_entries", url=owner)
    with psycopg.connect(owner, autocommit=True) as other:
        if "snapshot" in obstacle:
            other.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")
        output = await site.tool("encrypt")
    site.url = owner
    assert SECRET in site.table_files()
    site.postgres.execute(output.split("`")[1], url=owner)
    assert not any(text in site.table_files() for text in (SECRET, USER.encode()))


async def test_default_privileges_open_no_table_of_a_conversion(site):
    await site.items(writes=WRITES[:1] + WRITES[3:])
    revoked = site.role(
        "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {role}, PUBLIC",
        "DROP TABLE vaylix_shared, vaylix_servers",
    )
    open_tables = """
        SELECT relname FROM pg_class WHERE relname ~ '^vaylix' AND relkind = 'r'
            AND has_table_privilege(oid, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, TRIGGER')"""
    for command in ("encrypt", "decrypt"):
        await site.tool(command)
        assert site.postgres.query(open_tables, revoked) == []


async def test_a_conversion_shows_the_shared_users_to_no_further_reader(site):
    await site.items(writes=WRITES[:1] + WRITES[3:])
    reading = "GRANT SELECT ON vaylix_entries TO {role}"
    reader = site.role(reading, "DROP TABLE vaylix_shared")
    backup = site.role(reading, "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {role}")
    await site.tool("encrypt")
    query = "SELECT has_table_privilege('vaylix_shared', 'SELECT')"
    assert [site.postgres.query(query, url) for url in (reader, backup)] == [[(False,)], [(True,)]]


async def test_row_level_security_protects_the_new_tables_too(site):
    items = await site.items(writes=WRITES)
    grants = [
        f"GRANT ALL ON ALL {kind} IN SCHEMA public TO {{role}}" for kind in ("TABLES", "SEQUENCES")
    ]
    excluded = site.role(*grants, "ALTER TABLE vaylix_entries ENABLE ROW LEVEL SECURITY")
    admitted = site.role(
        *grants,
        "ALTER TABLE vaylix_entries FORCE ROW LEVEL SECURITY",
        'CREATE POLICY "for all" ON vaylix_entries USING (true) WITH CHECK (true)',
        "CREATE POLICY one ON vaylix_entries AS RESTRICTIVE USING (current_user = '{role}')",
        "CREATE POLICY adds ON vaylix_entries FOR INSERT TO {role} WITH CHECK (true)",
    )
    rules = """
        SELECT DISTINCT policyname, permissive, roles, cmd, qual, with_check, relforcerowsecurity
        FROM pg_policies JOIN pg_class ON relname = tablename ORDER BY 1"""
    before = site.postgres.query(rules, site.url)
    await site.tool("encrypt")
    site.postgres.execute("DELETE FROM vaylix_keys", "DELETE FROM vaylix_sealed", url=excluded)
    assert await site.items(site.key, data_engine_url=admitted) == items
    await site.tool("decrypt")
    site.postgres.execute("DELETE FROM vaylix_entries", url=excluded)
    assert await site.items(data_engine_url=admitted) == items
    assert site.postgres.query(rules, site.url) == before


@pytest.mark.parametrize(
    ("rule", "remedy"),
    [
        ("CREATE POLICY own ON vaylix_entries USING (key > 'a')", "drop it"),
        ("ALTER TABLE vaylix_entries FORCE ROW LEVEL SECURITY", "use one that bypasses it"),
    ],
)
async def test_row_level_security_that_cannot_be_kept_changes_nothing(site, rule, remedy):
    superuser, site.url = site.url, site.role("GRANT CREATE ON SCHEMA public TO {role}")
    await site.items(writes=WRITES)
    enable = "ALTER TABLE vaylix_entries ENABLE ROW LEVEL SECURITY"
    site.postgres.execute(enable, rule, "DROP TABLE vaylix_servers", url=site.url)
    tables = "SELECT oid FROM pg_class WHERE relname ~ '^vaylix' ORDER BY oid"
    before = site.postgres.query(tables, superuser)
    output = await site.tool("encrypt", code=1)
    assert (remedy in output, "nothing was changed" in output) == (True, True)
    assert site.postgres.query(tables, superuser) == before
