"""Temporary databases of one node, which do not sync, and a relay that adds latency."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psycopg

from vaylix_server.testing import free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator

_NO_REPORTS = {
    "COCKROACH_SKIP_ENABLING_DIAGNOSTIC_REPORTING": "true",
    "COCKROACH_CRASH_REPORTS": "",
    "COCKROACH_UPDATE_CHECK_URL": "",
    "COCKROACH_USAGE_REPORT_URL": "",
}


def url_of(port: int, database: str) -> str:
    return f"postgresql://root@127.0.0.1:{port}/{database}?sslmode=disable&client_encoding=utf8"


def execute(port: int, sql: str) -> None:
    """Run a statement as soon as the database accepts connections."""
    deadline = time.monotonic() + 120
    while True:
        try:
            with psycopg.connect(url_of(port, "postgres"), autocommit=True) as connection:
                connection.execute(sql)
                return
        except psycopg.OperationalError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def new_database(port: int, name: str, key_file: Path | None = None) -> list[str]:
    """Create a database, encrypted if there is a key file; return a server's flags but the URL."""
    execute(port, f"CREATE DATABASE {name}")
    flags = ["--data-engine=postgres"]
    if key_file is not None:
        flags.append(f"--data-engine-key-file={key_file}")
        tool = (*flags, f"--data-engine-url={url_of(port, name)}", "engine", "encrypt")
        command = [sys.executable, "-m", "vaylix_server", *tool]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return flags


@contextmanager
def postgres() -> Iterator[int]:
    """Yield the port."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    user = "nobody" if os.getuid() == 0 else None
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        if user:
            shutil.chown(home, user)
        create = [f"{programs}/initdb", "--auth=trust", "--username=root", "--no-sync", "data"]
        subprocess.run(create, cwd=home, user=user, check=True, capture_output=True)
        options = ["-D", "data", "-F", "-h", "127.0.0.1", "-p", str(port), "-k", home]
        # For twelve servers.
        options += ["-c", "max_connections=200"]
        with _running([f"{programs}/postgres", *options], home, signal.SIGQUIT, user):
            yield port


@contextmanager
def cockroach() -> Iterator[int]:
    """Yield the port."""
    assert is_isolated()
    port, http_port = free_ports(2)
    command = [
        *("cockroach", "start-single-node", "--insecure", "--store=type=mem,size=1GiB"),
        *(f"--listen-addr=127.0.0.1:{port}", f"--http-addr=127.0.0.1:{http_port}"),
    ]
    with tempfile.TemporaryDirectory() as home, _running(command, home, signal.SIGKILL):
        yield port


def is_isolated() -> bool:
    """Return whether the network has only loopback, so that CockroachDB reaches no other host."""
    return [name for _, name in socket.if_nameindex()] == ["lo"]


@contextmanager
def _running(command: list[str], home: str, stop: int, user: str | None = None) -> Iterator[None]:
    quiet, environment = subprocess.DEVNULL, os.environ | _NO_REPORTS
    with subprocess.Popen(
        command, cwd=home, user=user, env=environment, stdout=quiet, stderr=quiet
    ) as process:
        try:
            yield
        finally:
            process.send_signal(stop)


@contextmanager
def delayed(port: int, seconds: float) -> Iterator[int]:
    """Yield a port through which each round trip takes that much longer."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        relay = multiprocessing.Process(target=_relay, args=(listener, port, seconds), daemon=True)
        relay.start()
        try:
            yield listener.getsockname()[1]
        finally:
            relay.kill()


def _relay(listener: socket.socket, port: int, seconds: float) -> None:
    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter, delay: float) -> None:
        later = asyncio.get_running_loop().call_later
        sink.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            while data := await source.read(1 << 20):
                later(delay, sink.write, data)
        later(delay, sink.close)

    async def forward(requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        replies, database = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(requests, database, seconds), copy(replies, client, 0))

    async def serve() -> None:
        await (await asyncio.start_server(forward, sock=listener)).serve_forever()

    asyncio.run(serve())
