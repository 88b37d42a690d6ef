"""Servers in this process with a continuous backup, and `vaylix backup` on their store."""

from __future__ import annotations

import glob
import json
import shlex
import shutil
from contextlib import asynccontextmanager
from itertools import groupby
from pathlib import Path

import click
import msgspec
import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_protocol.times import time_text
from vaylix_server import hookimpl
from vaylix_server.app import housekeeping
from vaylix_server.backups.continuous.files import BackupFiles
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery import shortfalls
from vaylix_server.backups.continuous.recovery.restore import read_databases
from vaylix_server.backups.continuous.upload import writer
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.cli.tools import backup as backup_tool
from vaylix_server.interfaces import BackupScheme
from vaylix_server.settings import Settings
from vaylix_server.state.keyspace_payload import encode_items, join_payload
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Batch, BatchKind
from vaylix_storage import commands as c

_TOOLS = click.Group("vaylix", [backup_tool])


def find_files(store: Path, pattern: str) -> list[Path]:
    """Return the matching paths of a store that a running node may be pruning.

    `Path.glob` of Python 3.11 raises an error if a folder is removed during the search.
    """
    names = glob.glob(pattern, root_dir=store, recursive=True)  # noqa: PTH207
    return [store / name for name in names]


class Site:
    """A store, its key, and servers that use them. `fault` is called before each upload."""

    def __init__(self, path) -> None:
        self.path, self.store, self.key = path, path / "store", path / "backup.key"
        self.key.write_text("ab" * 32 + "\n")
        self.store.mkdir(exist_ok=True)
        self.settings = {
            "backup_url": str(self.store),
            "backup_key_file": self.key,
            "backup_interval_seconds": 1,
        }
        self.fault = lambda: None

    @hookimpl
    def vaylix_backup_stores(self) -> list[BackupScheme]:
        site = self

        class FaultyStore(DirectoryStore):
            def put(self, name, chunks) -> None:
                site.fault()
                super().put(name, chunks)

        return [BackupScheme(name="faulty", open=lambda _url: FaultyStore(self.store))]

    @asynccontextmanager
    async def server(self, name="a", **settings):
        own = Settings(
            **self.settings | {"backup_url": "faulty://", "disable_auth": True} | settings
        )
        async with serve_in_memory(self.path / name, own, extra_plugins=[self]) as running:
            self.running = running
            yield await running.handshake()

    async def write(self, client, value: bytes, key=b"k") -> int:
        """Store a value and wait for its upload; return a time that has it as the last write."""
        assert await client.ask(vtp.Set(key, value)) == vtp.Ok()
        time_ms = self.running.server.services.write_path.read_time_ms()
        await self.uploaded(time_ms)
        return time_ms

    async def uploaded(self, time_ms: int, chains: int = 1) -> None:
        async def is_there() -> bool:
            pieces = find_files(self.store, "**/*.log")
            later = {path.parent for path in pieces if int(path.name.split("-")[2]) >= time_ms}
            return len(later) >= chains

        await until(is_there)

    def tool(self, *arguments):
        variables = {"VAYLIX_BACKUP_URL": str(self.store), "VAYLIX_BACKUP_KEY_FILE": str(self.key)}
        runner = CliRunner(env=variables)
        return runner.invoke(_TOOLS, ["backup", *map(str, arguments)], catch_exceptions=False)

    def exported(self, *flags) -> dict[str, str]:
        done = self.tool("export", *flags)
        assert done.exit_code == 0, done.output
        return {line["key"]: line["value"] for line in map(json.loads, done.stdout.splitlines())}

    def removed(self, since_ms: int, *flags) -> dict[str, str]:
        """Export the removed keys of a backup whose servers have stopped."""
        return self.exported(f"--deleted-since={time_text(since_ms)}", "--no-strict", *flags)

    def restore(self, *flags, name="restored"):
        shutil.rmtree(self.path / name, ignore_errors=True)
        return self.tool("restore", "--target-dir", self.path / name / "data", *flags)

    async def restored_value(self, *flags):
        done = self.restore(*flags)
        assert done.exit_code == 0, done.output
        async with serve_in_memory(self.path / "restored", Settings(disable_auth=True)) as running:
            return (await (await running.handshake()).ask(vtp.Read((b"k",)))).items[0].value

    def pieces_with_writes(self) -> list:
        first = {path.name.split("-")[1]: path for path in sorted(self.store.rglob("*.log"))[::-1]}
        return sorted(first.values())


@pytest.fixture
def site(tmp_path, monkeypatch) -> Site:
    monkeypatch.setattr(writer, "_PERIOD_SHARE", 0.03)
    monkeypatch.setattr(writer, "SILENCE_SECONDS", 0.5)
    monkeypatch.setattr(shortfalls, "GRACE_MS", 0)
    monkeypatch.setattr(housekeeping, "CLUSTER_TICK_SECONDS", 0.0)
    return Site(tmp_path)


def lines_in(done) -> list[list[str]]:
    """Return the flags of each command line that a failed command proposes."""
    assert (done.exit_code != 0, done.stdout) == (True, ""), done.output
    lines = (line for line in done.stderr.splitlines() if line.startswith("  vaylix "))
    return [shlex.split(line)[3:] for line in lines]


async def health(client) -> dict[str, str]:
    reply = await client.ask(vtp.Health())
    return {key.decode(): value.decode() for key, value in reply.pairs}


async def wait_for_reason(client, text: str) -> None:
    async def has_it() -> bool:
        return text in (await health(client))["reason"]

    await until(has_it)


async def back_up(site, keys, *events, is_lost: bool = False) -> int:
    """Back up a log that stores keys, and then has pairs of time and command; return its time 0."""
    async with site.server():
        await site.uploaded(0)
    files = BackupFiles(DirectoryStore(site.store), read_key(site.key))
    (database,) = read_databases(files).values()
    ((name, chain),) = database.chains.items()
    last, batches = chain.last_piece, []
    index, zero_ms = last.last_index, last.time_ms + 1000
    events = sorted([(0, c.MSet(tuple((key, b"v") for key in keys))), *events], key=lambda e: e[0])
    for at, group in groupby(events, lambda event: event[0]):
        commands = [command for _, command in group]
        count = len(commands)
        payload = join_payload(0, [("", count)], count, [encode_items(commands)])
        fields = {"count": count, "term": 0, "kind": BatchKind.KEYSPACE, "payload": payload}
        batches.append(Batch.create(first_index=index + 1, timestamp_ms=zero_ms + at, **fields))
        index += count
    piece = last._replace(serial=last.serial + 1, last_index=index, time_ms=zero_ms + 10**7)
    head = msgspec.structs.replace(database.heads[name], next_within_ms=1000 if is_lost else 0)
    files.put(piece, files.seal_piece(piece, head, [batches]))
    return zero_ms
