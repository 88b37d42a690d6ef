"""Random sequences of an operator's actions; then each backup that was reported good is restored.

`VAYLIX_BACKUP_SEEDS=100-199` plays other seeds. A failure prints the actions that led to it.
"""

from __future__ import annotations

import os
import random
import shutil
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.exhaustive import exhaustive
from support.faulty_volume import FaultyVolume
from support.nodes import until
from support.tool_runs import Run
from vaylix_server.settings import Settings
from vaylix_server.testing import WireClient, serve_in_memory
from vaylix_storage.errors import StorageError

pytestmark = [pytest.mark.long, pytest.mark.smoke]

# The single seeds have each found a fault.
SEED_RANGES = os.environ.get("VAYLIX_BACKUP_SEEDS", "1-4,10,22,24,65,88,139,7010").split(",")
SEEDS = [
    seed
    for first, _, last in (part.partition("-") for part in SEED_RANGES)
    for seed in range(int(first), int(last or first) + 1)
]
KEYS = [b"k%d" % number for number in range(12)]
STEPS = 30
# Checking a password would take most of the time of each start.
PLAIN = Settings(disable_auth=True)
DUMPS_KEPT = 3
WEIGHTS = {
    "write": 6,
    "save": 5,
    "dump": 2,
    "copy": 2,
    "restore_copy": 2,
    "restore_dump": 1,
    "rewrap": 2,
    "rotate": 1,
    "crash": 2,
    "fill_disk": 1,
}

State = dict[bytes, bytes]


@dataclass
class Directory:
    """A data directory that no server uses, and the wrapping key that opens it."""

    path: Path
    key: bytes
    state: State


@dataclass
class Moment:
    """What the server held at a time; `copy` was made before, and leads to it."""

    time_ms: int
    state: State
    copy: Directory
    # The directory that the server used then, once it is no longer in use.
    parent: Directory | None = None
    is_followed: bool = False
    is_archived: bool = False


async def read_state(client: WireClient) -> State:
    replies = await client.ask_all([vtp.Get(key) for key in KEYS])
    assert all(isinstance(reply, vtp.Value | vtp.NotFound) for reply in replies), replies
    found = zip(KEYS, replies, strict=True)
    return {key: reply.data for key, reply in found if isinstance(reply, vtp.Value)}


class Operator:
    """Acts on one server, and keeps the model: the state, and what each backup must give."""

    def __init__(self, root: Path, seed: int, run: Run, monkeypatch) -> None:
        self.root, self.run, self.chance = root, run, random.Random(seed)
        self.data, self.archive = root / "volume" / "data", root / "archive"
        self.volume = FaultyVolume(self.data.parent, monkeypatch)
        self.settings = replace(
            PLAIN,
            wal_archive_dir=self.archive,
            wal_segment_size_bytes=4096,
            wal_retain_segments=self.chance.choice([0, 0, 2]),
            snapshot_retain=self.chance.choice([1, 2]),
            backup_dir=self.data.with_name("dumps"),
            backup_retain=DUMPS_KEPT,
        )
        self.key_file = self.data / "storage.key"
        self.numbers = count()
        self.running = AsyncExitStack()
        self.actions: list[str] = []
        self.state: State = {}
        # The state if the command that has failed took effect.
        self.in_doubt: State | None = None
        self.dumps: dict[str, State] = {}
        self.copies: list[Directory] = []
        self.moments: list[Moment] = []
        self.keys: list[bytes] = []

    async def play(self) -> None:
        await self.start()
        await self.copy()
        for action in self.chance.choices([*WEIGHTS], [*WEIGHTS.values()], k=STEPS):
            self.actions.append(action)
            assert await getattr(self, action)() is not False
        await self.retire()

    # The server

    async def start(self) -> None:
        settings = replace(self.settings, key_file=self.key_file)
        server = await self.running.enter_async_context(serve_in_memory(self.data.parent, settings))
        self.client = await server.handshake()
        self.log_time_ms = server.server.services.write_path.read_time_ms
        found = await read_state(self.client)
        assert found in (self.state, self.in_doubt)
        self.state, self.in_doubt = found, None
        self.keys.append(self.key_file.read_bytes())

    async def stop(self) -> None:
        await self.running.aclose()

    async def retire(self) -> None:
        """Stop the server, and keep its directory under another name."""
        await self.stop()
        key = self.key_file.read_bytes()
        old = Directory(self.data.rename(self.new_path("old")), key, self.state)
        for moment in self.open_moments():
            moment.parent = old
        self.last_directory = old

    async def succeeds(self, command: vtp.Command) -> bool:
        with suppress(ConnectionError):
            return not isinstance(await self.client.ask(command), vtp.ErrorReply)
        return False

    async def change(self, command: vtp.Command, state: State) -> bool:
        if not await self.succeeds(command):
            self.in_doubt = state
            return False
        self.state = state
        for moment in self.open_moments():
            moment.is_followed = True
        return True

    def tool(self, *arguments: object) -> None:
        done = self.run(*arguments, f"--data-dir={self.data}", f"--key-file={self.key_file}")
        assert done.code == 0, done.err

    def read_clocks(self) -> tuple[int, int]:
        """Return log time, which stamps entries, and the wall clock, which dates the next start.

        On a busy machine they differ by several milliseconds.
        """
        return self.log_time_ms(), time.time_ns() // 10**6

    def new_path(self, name: str) -> Path:
        return self.root / f"{name}{next(self.numbers)}"

    def open_moments(self) -> list[Moment]:
        return [moment for moment in self.moments if moment.parent is None]

    # Actions; False if the server has refused

    async def write(self) -> bool:
        for key in self.chance.choices(KEYS, k=self.chance.randint(1, 6)):
            value = self.chance.randbytes(self.chance.choice([10, 1500]))
            if not await self.change(vtp.Set(key, value), self.state | {key: value}):
                return False
        time_ms = max(self.read_clocks())
        self.moments.append(Moment(time_ms, self.state, self.ancestor))
        await until(lambda: min(self.read_clocks()) > time_ms)
        return True

    async def save(self) -> bool:
        if not await self.succeeds(vtp.Save()):
            return False
        # The archive has all entries unless the directory still holds a sealed segment.
        if not any(self.data.glob("wal/[0-9]*.wal")):
            for moment in self.open_moments():
                moment.is_archived = moment.is_followed
        return True

    async def dump(self) -> bool:
        name = f"{self.new_path('dump').name}.json"
        if not await self.succeeds(vtp.BackupTo(name)):
            return False
        self.dumps[name] = self.state
        return True

    async def copy(self) -> None:
        target = self.new_path("copy")
        if self.chance.random() < 0.5:
            self.tool("storage", "copy", f"--target-dir={target}")
        else:
            await self.stop()
            shutil.copytree(self.data, target, symlinks=True)
            await self.start()
        self.ancestor = Directory(target, self.key_file.read_bytes(), self.state)
        self.copies.append(self.ancestor)

    async def restore_copy(self) -> None:
        await self.retire()
        self.ancestor = self.chance.choice(self.copies)
        shutil.copytree(self.ancestor.path, self.data, symlinks=True)
        self.key_file.write_bytes(self.ancestor.key)
        self.state = self.ancestor.state
        await self.start()

    async def restore_dump(self) -> bool:
        if not self.dumps:
            return True
        name = self.chance.choice(self.kept_dumps())
        return await self.change(vtp.RestoreFrom(name), self.dumps[name])

    async def rewrap(self) -> None:
        await self.stop()
        if self.chance.random() < 0.5:
            self.tool("keys", "rewrap")
        else:
            moved = self.new_path("key")
            self.tool("keys", "rewrap", f"--new-key-file={moved}")
            self.key_file = moved
        await self.start()

    async def rotate(self) -> None:
        await self.stop()
        self.tool("keys", "rotate", f"--wal-archive-dir={self.archive}")
        await self.start()

    async def crash(self) -> None:
        self.volume.crash_after(self.chance.randrange(40))
        await self.work_until_refused()

    async def fill_disk(self) -> None:
        self.volume.fill(self.chance.choice([0, 3000, 30_000]))
        await self.work_until_refused()

    async def work_until_refused(self) -> None:
        for action in self.chance.choices(["write", "save", "dump", "restore_dump"], k=4):
            self.actions.append(f"({action})")
            if not await getattr(self, action)() and self.in_doubt is not None:
                break
        with suppress(StorageError, OSError):
            await self.stop()
        self.volume.heal()
        await self.start()

    # The checks

    def kept_dumps(self) -> list[str]:
        """Return the dumps that were reported good and not pruned; the newest one always stays."""
        *older, newest = self.dumps
        return [*(name for name in older if (self.settings.backup_dir / name).exists()), newest]

    async def check_dumps(self) -> None:
        settings = replace(PLAIN, backup_dir=self.settings.backup_dir)
        async with serve_in_memory(self.new_path("empty"), settings) as server:
            client = await server.handshake()
            for name in self.kept_dumps() if self.dumps else ():
                for command in (vtp.BackupVerifyFrom(name), vtp.RestoreFrom(name)):
                    reply = await client.ask(command)
                    assert not isinstance(reply, vtp.ErrorReply), (name, reply)
                assert await read_state(client) == self.dumps[name], name

    async def check_copies(self) -> None:
        for copy in self.copies:
            home = self.new_path("restored")
            shutil.copytree(copy.path, home / "data", symlinks=True)
            (home / "data" / "storage.key").write_bytes(copy.key)
            assert await state_in(home) == copy.state, copy.path

    async def check_moments(self) -> None:
        for moment in self.moments:
            sources = [moment.parent]
            if moment.is_archived:
                sources = [moment.copy, self.chance.choice([moment.parent, self.last_directory])]
            for source in sources:
                home = self.recover(source, moment.time_ms)
                assert await state_in(home) == moment.state, (source.path, moment.time_ms)

    def recover(self, source: Directory, time_ms: int) -> Path:
        """Recover with the first key that the tool accepts, starting with the source's own."""
        home, key_file = self.new_path("recovered"), self.new_path("key")
        home.mkdir()
        (source.path / "storage.key").write_bytes(source.key)
        errors = []
        for key in dict.fromkeys([source.key, *reversed(self.keys)]):
            key_file.write_bytes(key)
            done = self.run(
                *("pitr", "restore", f"--source-dir={source.path}", f"--key-file={key_file}"),
                *(f"--target-dir={home / 'data'}", f"--wal-archive-dir={self.archive}"),
                # A moment may lie after the last write of a server that was then killed.
                *(f"--to-timestamp-ms={time_ms}", "--no-strict"),
            )
            if done.code == 0:
                assert "mixes" not in done.err
                (home / "data/storage.key").write_bytes(key)
                return home
            errors.append(done.err)
        pytest.fail(f"no key recovers {source.path} to {time_ms} ms: {errors}")


async def state_in(home: Path) -> State:
    async with serve_in_memory(home, PLAIN) as server:
        return await read_state(await server.handshake())


@pytest.mark.parametrize("seed", [*SEEDS[:2], *exhaustive(*SEEDS[2:])])
async def test_every_backup_that_was_reported_good_restores(
    seed: int, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    operator = Operator(tmp_path, seed, run, monkeypatch)
    try:
        async with operator.running:
            await operator.play()
        await operator.check_dumps()
        await operator.check_copies()
        await operator.check_moments()
    except BaseException as error:
        error.add_note(f"seed {seed}: {' '.join(operator.actions)}")
        raise
