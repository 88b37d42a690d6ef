"""A PostgreSQL server of its own for the tests of this package, reachable by a socket only."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import psycopg
import pytest

BINARIES = sorted(Path("/usr/lib/postgresql").glob("*/bin"))


class Postgres:
    """One server; each test gets a database of its own."""

    def __init__(self, home: Path, primary: Postgres | None = None) -> None:
        self.home = home
        self._numbers = count(1)
        self._databases: list[str] = []
        # The server refuses to run as root.
        self._user = "nobody" if os.getuid() == 0 else None
        if primary is None:
            self._run("initdb", "--auth=trust", "--username=vaylix", "--no-sync", "--no-locale")
        else:
            source = f"--dbname={primary.url('postgres')}"
            self._run("pg_basebackup", source, "-R", "--checkpoint=fast", "--no-sync")
        self.start()

    def start(self) -> None:
        options = f"-k {self.home} -c listen_addresses='' -c fsync=off"
        self._run("pg_ctl", "start", "--wait", f"--log={self.home}/log", f"--options={options}")

    def stop(self, mode: str = "fast") -> None:
        self._run("pg_ctl", "stop", "--wait", f"--mode={mode}")

    def new_database(self) -> str:
        """Return the URL of an empty database."""
        name = f"d{next(self._numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        self._databases.append(name)
        return self.url(name)

    def restored_copy(self, url: str) -> str:
        """Return the URL of a new database with the content of a `pg_dump`."""
        dump = subprocess.check_output([BINARIES[-1] / "pg_dump", "--format=custom", url])
        copy = self.new_database()
        subprocess.run([BINARIES[-1] / "pg_restore", f"--dbname={copy}"], input=dump, check=True)
        return copy

    def drop_databases(self) -> None:
        while self._databases:
            self.execute(f"DROP DATABASE {self._databases.pop()} WITH (FORCE)")

    def url(self, database: str) -> str:
        return f"postgresql:///{database}?host={self.home}&user=vaylix"

    def execute(self, *statements: str, url: str | None = None) -> None:
        with psycopg.connect(url or self.url("postgres"), autocommit=True) as connection:
            for statement in statements:
                connection.execute(statement)

    def _run(self, program: str, *arguments: str) -> None:
        command = [BINARIES[-1] / program, f"--pgdata={self.home}/data", *arguments]
        # Its children keep the output open.
        with (self.home / "output").open("ab") as output:
            finished = subprocess.run(
                command, stdout=output, stderr=output, cwd="/", user=self._user, check=False
            )
        assert finished.returncode == 0, (self.home / "output").read_text()


@pytest.fixture(scope="session")
def shared_postgres() -> Iterator[Postgres]:
    yield from _serve()


@pytest.fixture
def postgres(shared_postgres: Postgres) -> Iterator[Postgres]:
    yield shared_postgres
    # Hundreds of files each, which are slow to remove once they have reached the disk.
    shared_postgres.drop_databases()


@pytest.fixture
def standby(postgres: Postgres) -> Iterator[Postgres]:
    yield from _serve(postgres)


def _serve(primary: Postgres | None = None) -> Iterator[Postgres]:
    if not BINARIES:
        pytest.skip("PostgreSQL is not installed (Debian: apt-get install postgresql)")
    # Short, for the socket, and with a parent that the other user can pass.
    home = Path(tempfile.mkdtemp(prefix="vaylix-pg-", dir="/tmp"))
    if os.getuid() == 0:
        shutil.chown(home, "nobody")
    try:
        server = Postgres(home, primary)
        yield server
        server.stop("immediate")
    finally:
        shutil.rmtree(home)
