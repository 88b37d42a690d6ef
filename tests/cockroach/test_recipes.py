"""The recipes of the guide on CockroachDB."""

import pytest

from integration.test_recipes import on_any_server
from vaylix_server.testing import ServerProcess

# The mirror needs FOLLOW, which a data engine lacks.
globals().update({name: each for name, each in on_any_server().items() if "mirror" not in name})


@pytest.fixture(scope="module")
def url(cockroach, tmp_path_factory):
    flags = (
        "--data-engine=postgres",
        f"--data-engine-url={cockroach.url(cockroach.new_database())}",
        "--replication-ack-timeout-ms=20000",
    )
    with ServerProcess(tmp_path_factory.mktemp("data"), *flags) as server:
        yield "vaylix://vaylix:vaylix@{}:{}".format(*server.address)
