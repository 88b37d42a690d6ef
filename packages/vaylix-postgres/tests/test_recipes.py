"""The recipes of the guide on PostgreSQL."""

import pytest

from integration.test_recipes import on_any_server
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.long
# A data engine serves no FOLLOW, which the mirror needs.
globals().update({name: each for name, each in on_any_server().items() if "mirror" not in name})


@pytest.fixture(scope="module")
def url(shared_postgres, tmp_path_factory):
    # Not from `new_database`, whose databases other tests drop.
    name = tmp_path_factory.mktemp("recipes").name
    shared_postgres.execute(f"CREATE DATABASE {name}")
    flags = (
        "--data-engine=postgres",
        f"--data-engine-url={shared_postgres.url(name)}",
        "--replication-ack-timeout-ms=20000",
    )
    with ServerProcess(tmp_path_factory.mktemp("data"), *flags) as server:
        yield "vaylix://vaylix:vaylix@{}:{}".format(*server.address)
