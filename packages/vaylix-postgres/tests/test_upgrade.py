"""`vaylix engine upgrade` on the tables of a release."""

import asyncio

import psycopg
import pytest
from click.testing import CliRunner

from support.released_engine import (
    released_store,  # noqa: F401  # A fixture.
    upgrade_beside_a_release,
)
from vaylix_postgres import PostgresStore
from vaylix_postgres._postgres.dialect import Postgres
from vaylix_protocol import Auth, CreateRole, Ok
from vaylix_server import Settings
from vaylix_server.cli.command import root_command
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Entry

pytestmark = pytest.mark.medium


@pytest.fixture
def url(postgres, released_store):  # noqa: F811
    async def create():
        store = released_store(url)
        await store.tend()
        await store.close()

    url = postgres.new_database()
    asyncio.run(create())
    return url


def upgrade(url):
    flags = ["--data-engine=postgres", f"--data-engine-url={url}"]
    return CliRunner().invoke(root_command(), [*flags, "engine", "upgrade"])


def test_new_tables_need_no_upgrade(postgres):
    assert upgrade(postgres.new_database()).output == "the tables are up to date\n"


def test_an_interrupted_upgrade_is_completed_by_the_next(url):
    with psycopg.connect(url) as other:
        other.execute("DELETE FROM vaylix_entries")
        assert upgrade(url + "&options=-clock_timeout%3D50").exit_code == 1
        assert other.execute("SELECT FROM pg_index WHERE NOT indisvalid").rowcount == 1
    assert "adding prefixes" in upgrade(url).output
    assert upgrade(url).output == "the tables are up to date\n"


def test_a_role_that_does_not_own_the_tables_gets_a_remedy(postgres, url):
    postgres.execute("CREATE ROLE guest LOGIN")
    result = upgrade(url.replace("user=vaylix", "user=guest"))
    assert result.exit_code == 1
    assert "must be owner of table vaylix_entries" in result.output
    assert "as a role that owns the tables" in result.output


async def test_sharing_waits_for_the_upgrade_which_grants_its_table(postgres, url, tmp_path):
    grants = [
        f"GRANT ALL ON ALL {kind} IN SCHEMA public TO sharer" for kind in ("TABLES", "SEQUENCES")
    ]
    postgres.execute("CREATE ROLE sharer LOGIN", *grants, url=url)
    own_url = url.replace("user=vaylix", "user=sharer")
    settings = Settings(data_engine="postgres", data_engine_url=own_url, share_users=True)
    async with serve_in_memory(tmp_path, settings) as server:
        client, login = await server.handshake(), Auth("vaylix", "vaylix")
        assert "run `vaylix engine upgrade`" in (await client.ask(login)).message
        assert "adding shared users" in (await asyncio.to_thread(upgrade, url)).output
        while await client.ask(login) != Ok():
            await asyncio.sleep(0.05)
        assert await client.ask(CreateRole("r")) == Ok()


def test_the_command_needs_an_engine():
    result = CliRunner().invoke(root_command(), ["engine", "upgrade"])
    assert result.exit_code == 2
    assert "no data engine is set" in result.output


async def test_running_servers_use_an_upgrade(url, released_store, tmp_path):  # noqa: F811
    await upgrade_beside_a_release(url, released_store, tmp_path)


def test_each_step_can_run_twice(url, monkeypatch):
    assert upgrade(url).exit_code == 0
    steps = tuple(step._replace(is_done=b"false") for step in Postgres.upgrades)
    with monkeypatch.context() as patch:
        patch.setattr(Postgres, "upgrades", steps)
        assert upgrade(url).output.count("adding") == len(steps)
    assert upgrade(url).output == "the tables are up to date\n"


async def test_an_expression_index_sees_the_placeholder_unless_it_has_the_condition(postgres):
    url = postgres.new_database()
    store, entries = PostgresStore(url), {b"a": Entry(b"{}", 1, 0)}
    await store.tend()
    index = "CREATE INDEX own ON vaylix_entries ((encode(value, 'escape')::jsonb))"
    postgres.execute(index, url=url)
    with pytest.raises(EngineUnavailableError, match="json"):
        await store.transact([b"a"], lambda _: entries)
    postgres.execute("DROP INDEX own", index + " WHERE version <> 0", url=url)
    await store.transact([b"a"], lambda _: entries)
    await store.close()
