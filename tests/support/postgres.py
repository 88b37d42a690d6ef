"""PostgreSQL servers for tests, reachable by sockets only."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import psycopg
import pytest

# The package of the client alone has such a folder, too.
BINARIES = sorted(
    (path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")),
    key=lambda folder: float(folder.parent.name),
)


def until(condition: Callable[[], object]) -> None:
    """Wait for a state of the database, which has no event for it."""
    while not condition():
        time.sleep(0.02)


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
            self.copy_from(primary)
        self.start()

    def copy_from(self, primary: Postgres) -> None:
        """Make this stopped server a standby, with the settings of the primary."""
        shutil.rmtree(self.home / "data", ignore_errors=True)
        source = f"--dbname={primary.url('postgres')}"
        self._run("pg_basebackup", source, "-R", "--checkpoint=fast", "--no-sync")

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

    def dump(self, url: str, *options: str) -> bytes:
        return subprocess.check_output([BINARIES[-1] / "pg_dump", *options, url])

    def restored_copy(self, url: str) -> str:
        """Return the URL of a new database with the content of a `pg_dump`."""
        dump = self.dump(url, "--format=custom")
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

    def query(self, sql: str, url: str | None = None) -> list[tuple]:
        with psycopg.connect(url or self.url("postgres"), client_encoding="utf8") as connection:
            return connection.execute(sql).fetchall()

    def configure(self, name: str, value: str) -> None:
        self.execute(f"ALTER SYSTEM SET {name} = '{value}'", "SELECT pg_reload_conf()")
        until(lambda: self.query(f"SHOW {name}") == [(value,)])

    def _run(self, program: str, *arguments: str) -> None:
        command = [BINARIES[-1] / program, f"--pgdata={self.home}/data", *arguments]
        # Its children keep the output open.
        with (self.home / "output").open("ab") as output:
            finished = subprocess.run(
                command, stdout=output, stderr=output, cwd="/", user=self._user, check=False
            )
        assert finished.returncode == 0, (self.home / "output").read_text()


class Pair:
    """A primary and its standby, which is asynchronous at first. All methods block.

    `url` names both, and stays valid when they change their roles.
    """

    def __init__(self, primary: Postgres, standby: Postgres) -> None:
        self.primary, self.standby = primary, standby
        self.url = primary.url("postgres").replace("&", f",{standby.home}&")
        self._is_synchronous = False
        for server in (primary, standby):
            server.configure("wal_retrieve_retry_interval", "50ms")

    def make_synchronous(self) -> None:
        self._is_synchronous = True
        self.primary.configure("synchronous_standby_names", "*")
        until(lambda: self._states() == [("sync",)])

    def await_replay(self) -> None:
        """Return when the standby has all commits so far."""
        ((position,),) = self.primary.query("SELECT pg_current_wal_lsn()::text")
        query = f"SELECT WHERE pg_last_wal_replay_lsn() >= '{position}'"
        until(lambda: self.standby.query(query))

    def cut_off(self) -> None:
        """Let the standby receive nothing until `reconnect`."""
        self.standby.configure("primary_conninfo", "")
        until(lambda: not self._states())

    def reconnect(self) -> None:
        self.standby.configure("primary_conninfo", f"host={self.primary.home} user=vaylix")
        until(self._states)

    def restart_primary(self, mode: str = "immediate") -> None:
        self.primary.stop(mode)
        self.primary.start()

    def fail_over(self) -> None:
        """Crash the primary, and promote the standby, which has none until `rebuild_standby`."""
        self.primary.stop("immediate")
        self.primary, self.standby = self.standby, self.primary
        self.primary.configure("synchronous_standby_names", "")
        assert self.primary.query("SELECT pg_promote()") == [(True,)]

    def rebuild_standby(self) -> None:
        """Let the former primary follow; synchronously if its predecessor did."""
        self.standby.copy_from(self.primary)
        self.standby.start()
        if self._is_synchronous:
            self.make_synchronous()

    def waiting_commits(self) -> list[int]:
        """Return the ids of the processes that wait for the standby."""
        query = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        return [pid for (pid,) in self.primary.query(query)]

    def _states(self) -> list[tuple]:
        return self.primary.query(
            "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming'"
        )


@contextmanager
def serve_postgres(primary: Postgres | None = None) -> Iterator[Postgres]:
    if not BINARIES:
        pytest.skip("PostgreSQL is not installed (Debian: apt-get install postgresql)")
    # Short, for the socket, and with a parent that the other user can pass.
    home = Path(tempfile.mkdtemp(prefix="vaylix-pg-", dir="/tmp"))
    if os.getuid() == 0:
        shutil.chown(home, "nobody")
    try:
        server = Postgres(home, primary)
        yield server
        if (home / "data" / "postmaster.pid").exists():
            server.stop("immediate")
    finally:
        shutil.rmtree(home)
