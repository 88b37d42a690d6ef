"""One cluster for all tests; each has a database of its own."""

import shutil

import pytest

from support.cockroach import Cockroach


@pytest.fixture(scope="session")
def cockroach(tmp_path_factory):
    program = shutil.which("cockroach")
    assert program, "install CockroachDB: conda-forge has it as go-cockroach"
    with Cockroach(program, tmp_path_factory.mktemp("cockroach")) as cluster:
        yield cluster
