"""`vaylix engine upgrade` on the tables of a release."""

import asyncio

import psycopg
import pytest
from click.testing import CliRunner

from support.released_engine import (
    released_store,  # noqa: F401  # A fixture.
    upgrade_beside_a_release,
)
from vaylix_server.cli.command import root_command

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


def test_the_command_needs_an_engine():
    result = CliRunner().invoke(root_command(), ["engine", "upgrade"])
    assert result.exit_code == 2
    assert "no data engine is set" in result.output


async def test_running_servers_use_an_upgrade(url, released_store, tmp_path):  # noqa: F811
    await upgrade_beside_a_release(url, released_store, tmp_path)
