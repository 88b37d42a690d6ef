"""PostgreSQL servers of their own for the tests of this package."""

from collections.abc import Iterator

import pytest

from support.postgres import Pair, Postgres, serve_postgres


@pytest.fixture(scope="session")
def shared_postgres() -> Iterator[Postgres]:
    with serve_postgres() as server:
        yield server


@pytest.fixture
def postgres(shared_postgres: Postgres) -> Iterator[Postgres]:
    yield shared_postgres
    # Hundreds of files each, which are slow to remove once they have reached the disk.
    shared_postgres.drop_databases()


@pytest.fixture
def standby(postgres: Postgres) -> Iterator[Postgres]:
    with serve_postgres(postgres) as server:
        yield server


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Two servers that a test may break."""
    with serve_postgres() as primary, serve_postgres(primary) as standby:
        yield Pair(primary, standby)
