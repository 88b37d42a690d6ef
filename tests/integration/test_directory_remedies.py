"""The remedies for a standalone data directory, its keys and its audit log, as they are printed.

Each test causes a fault, finds the remedy in the message, follows it, and checks the data. The
blocks of commands in the manual are run by test_operations_recipes.py.
"""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_server.errors import StartupError
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

if TYPE_CHECKING:
    from support.tool_runs import Ended, Run

pytestmark = pytest.mark.medium


class Site:
    """A server's directory, and a copy of it that lacks the later half of the keys."""

    def __init__(self, home: Path, run: Run, **settings) -> None:
        self.home, self.data, self.copy = home, home / "data", home / "copy"
        self.settings = Settings(disable_auth=True, audit_commands=True, **settings)
        self._run = run
        home.mkdir(exist_ok=True)
        self.write(range(10))
        assert self.tool("storage copy", f"--target-dir={self.copy}").code == 0
        self.write(range(10, 20))

    def ask(self, commands: list[vtp.Command], **settings) -> list[object]:
        async def serve() -> list[object]:
            async with serve_in_memory(self.home, replace(self.settings, **settings)) as server:
                client = await server.handshake()
                return [await client.ask(command) for command in commands]

        return asyncio.run(serve())

    def write(self, numbers: range) -> None:
        self.ask([vtp.Set(b"%d" % number, b"v") for number in numbers])

    def key_count(self, **settings) -> int:
        """Start the server; return n if it has exactly the first n keys."""
        replies = self.ask([vtp.Get(b"%d" % number) for number in range(30)], **settings)
        count = replies.count(vtp.Value(b"v"))
        assert replies[count:] == [vtp.NotFound()] * (30 - count)
        return count

    def refusal(self, **settings) -> str:
        with pytest.raises(StartupError) as refused:
            self.ask([], **settings)
        return str(refused.value)

    def tool(self, command: str, *flags: str) -> Ended:
        return self._run(*shlex.split(command), f"--data-dir={self.data}", *flags)

    def newest(self, pattern: str) -> Path:
        return max(self.data.glob(pattern), key=lambda path: int(re.findall(r"\d+", path.name)[0]))

    def move_away(self, *patterns: str) -> None:
        (aside := self.home / "aside").mkdir(exist_ok=True)
        for pattern in patterns:
            for path in list(self.data.glob(pattern)):
                path.rename(aside / path.name)

    def restore_the_copy(self) -> None:
        """Follow "Restore a copy" of the manual."""
        self.data.rename(self.home / "damaged")
        copied = self._run(
            "storage", "copy", f"--data-dir={self.copy}", f"--target-dir={self.data}"
        )
        assert copied.code == 0


def flip(path: Path, offset: int = -40) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    path.write_bytes(content)


PRUNED = {"wal_retain_segments": 0, "snapshot_retain": 1}


def command_in(message: str) -> str:
    """Return the words after `vaylix` of the first command in a message."""
    return re.findall(r"`vaylix ([^`]+)`", message)[0]


# Log and snapshots


@pytest.mark.parametrize("found_by", ["poll", "save"])
def test_the_data_of_a_removed_directory_are_saved_before_the_restart(tmp_path, run, found_by):
    site = Site(tmp_path, run)

    async def save() -> tuple[str, bytes]:
        async with serve_in_memory(site.home, site.settings) as server:
            client = await server.handshake()
            await client.ask(vtp.Set(b"20", b"v"))
            shutil.rmtree(site.data)
            if found_by == "save":
                await client.ask(vtp.Save())

            async def reason() -> str:
                return dict((await client.ask(vtp.Health())).pairs)[b"reason"].decode()

            async def has_failed() -> bool:
                return "log_failed" in await reason()

            await until(has_failed)
            return await reason(), (await client.ask(vtp.Backup())).data

    said, dump = asyncio.run(save())
    assert "save them with BACKUP before a restart" in said
    assert "restart the server" not in said
    assert "restart this node" not in said
    shutil.rmtree(site.data, ignore_errors=True)
    site.ask([vtp.Restore(dump.decode())])
    assert site.key_count() == 21


@pytest.mark.parametrize("damage", [flip, Path.unlink], ids=["damaged", "lost"])
def test_the_repair_of_a_snapshot_keeps_all_keys_if_the_log_has_them(tmp_path, run, damage):
    site = Site(tmp_path, run)
    damage(site.newest("snapshots/*"))
    repair = command_in(site.refusal())
    (flag,) = re.findall(r"pass (\S+) to repair", site.tool(repair).err)
    assert site.tool(repair, flag).code == 0
    assert site.key_count() == 20


@pytest.mark.parametrize("pattern", ["snapshots/*", "manifest.bin", "wal/closed-*"])
@pytest.mark.parametrize("damage", [partial(flip, offset=20), Path.unlink], ids=["damaged", "lost"])
def test_the_copy_replaces_a_directory_that_cannot_be_repaired(tmp_path, run, pattern, damage):
    site = Site(tmp_path, run, **PRUNED)
    (path,) = site.data.glob(pattern)
    damage(path)
    refused = site.tool(command_in(site.refusal()), "--yes")
    assert refused.code == 8
    assert re.search("restore (the directory|all of it) from a backup", refused.err)
    site.restore_the_copy()
    assert site.key_count() == 10


@pytest.mark.parametrize(
    ("name", "remedy"),
    [("wal", "bring back the files of the log"), ("snapshots", "bring this file back from a copy")],
)
def test_lost_files_can_be_brought_back_but_not_from_an_older_copy(tmp_path, run, name, remedy):
    site = Site(tmp_path, run, **PRUNED)
    site.move_away(name)
    assert remedy in site.tool("storage verify").err
    shutil.copytree(site.copy / name, site.data / name)
    assert "ENG-007" in site.refusal()
    shutil.rmtree(site.data / name)
    shutil.copytree(tmp_path / "aside" / name, site.data / name)
    assert site.key_count() == 20


def test_a_directory_with_damaged_history_can_be_copied_after_its_repair(tmp_path, run):
    site, target = Site(tmp_path, run), f"--target-dir={tmp_path / 'next'}"
    flip(next(site.data.glob("wal/1-*")))
    assert site.tool(command_in(site.tool("storage copy", target).err), "--yes").code == 0
    assert site.tool("storage copy", target).code == 0
    site.copy = tmp_path / "next"
    site.restore_the_copy()
    assert site.key_count() == 20


def test_a_file_of_another_directory_is_named_and_moved_away(tmp_path, run):
    site, other = Site(tmp_path, run), Site(tmp_path / "other", run)
    other.write(range(20, 25))
    foreign = Path(shutil.copy(other.newest("wal/*"), site.data / "wal"))
    refusal = site.refusal()
    assert f"{foreign}: " in refusal
    assert "ENG-008 in docs/reference/errors.md has other causes" in refusal
    foreign.unlink()
    assert site.key_count() == 20


# Identity and keys


@pytest.mark.parametrize("fault", ["lost", "damaged", "foreign"])
@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("node.json", "restore node.json from a copy|the one of this directory from a copy"),
        (
            "keyring.bin",
            "restore keyring.bin from a copy",
        ),
        ("storage.key", "restore the key file|supply the key this data was written with"),
    ],
    ids=["identity", "keyring", "key"],
)
def test_one_file_of_an_older_copy_brings_back_all_keys(tmp_path, run, name, remedy, fault):
    site = Site(tmp_path, run, **PRUNED)
    site.move_away(name)
    if fault == "damaged":
        (site.data / name).write_bytes((site.copy / name).read_bytes()[:30])
    elif fault == "foreign":
        shutil.copy(Site(tmp_path / "other", run).data / name, site.data)
    assert re.search(remedy, site.refusal())
    shutil.copy(site.copy / name, site.data)
    assert site.key_count() == 20


def test_after_a_rotation_the_keyring_comes_from_the_archive(tmp_path, run):
    site = Site(tmp_path, run, wal_archive_dir=tmp_path / "archive", **PRUNED)
    assert site.tool("keys rotate").code == 0
    site.write(range(20, 25))
    site.move_away("keyring.bin")
    shutil.copy(site.copy / "keyring.bin", site.data)
    assert re.search(
        "made after the last `vaylix keys rotate`.* or from the archive", site.refusal()
    )
    (archived,) = tmp_path.glob("archive/*/keyring.bin")
    shutil.copy(archived, site.data)
    assert site.key_count() == 25


def test_a_rewrap_changes_to_the_key_that_was_refused(tmp_path, run):
    site, key = Site(tmp_path, run), tmp_path / "new.key"
    key.write_text("ab" * 32)
    assert site.tool(command_in(site.refusal(key_file=key)), f"--new-key-file={key}").code == 0
    assert site.key_count(key_file=key) == 20


# A running server


async def reason_of(client) -> str:
    return dict((await client.ask(vtp.Health())).pairs)[b"reason"].decode()


def test_a_restart_after_a_lack_of_memory_has_all_acknowledged_writes(tmp_path, run):
    site = Site(tmp_path, run)

    async def fail() -> None:
        async with serve_in_memory(tmp_path, site.settings) as server:
            client = await server.handshake()
            assert await client.ask(vtp.Set(b"20", b"v")) == vtp.Ok()
            server.server.services.write_path.failed(MemoryError())
            assert re.match("out_of_memory: .*restart", await reason_of(client))

    asyncio.run(fail())
    site.write(range(21, 22))
    assert site.key_count() == 22


def test_a_wrong_file_in_the_archive_is_moved_away_and_the_window_stays(tmp_path, run):
    archive = tmp_path / "archive"
    site = Site(tmp_path, run, wal_archive_dir=archive, **PRUNED)
    (snapshot,) = site.data.glob("snapshots/*")
    (folder,) = archive.glob("*/snapshots")

    async def collide() -> None:
        async with serve_in_memory(tmp_path, site.settings) as server:
            client = await server.handshake()
            (folder / snapshot.name).write_bytes(b"something else")
            await client.ask_all([vtp.Set(b"20", b"v"), vtp.Save()])
            found = re.search(r"(/\S+): .*move this file away", await reason_of(client))
            shutil.move(found[1], tmp_path / "kept")
            await client.ask_all([vtp.Set(b"21", b"v"), vtp.Save()])
            assert await reason_of(client) == "none"

    asyncio.run(collide())
    site.data.rename(tmp_path / "source")
    # The first entry is the state machine version.
    words = [f"--source-dir={tmp_path / 'source'}", f"--target-dir={site.data}", "--to-sequence=16"]
    assert "name the archive that reaches further back" in run("pitr", "restore", *words).err
    assert run("pitr", "restore", *words, f"--wal-archive-dir={archive}").code == 0
    assert site.key_count() == 15


# The audit log


def cut_last_line(path: Path) -> None:
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-1]))


AUDIT_FILES = {
    "the key": "audit.key",
    "the log": "audit.log",
    "its checkpoints": "audit.checkpoints",
    "its rotated files": "audit-*.log",
}
AUDIT_FAULTS = {
    "changed record": ("audit.log", flip),
    "removed record": ("audit.log", cut_last_line),
    "lost log": ("audit.log", Path.unlink),
    "changed checkpoint": ("audit.checkpoints", flip),
    "lost checkpoints": ("audit.checkpoints", Path.unlink),
    "lost key": ("audit.key", Path.unlink),
    "damaged key": ("audit.key", cut_last_line),
    "other key": ("audit.key", lambda path: path.write_text("ab" * 32)),
}


def audited_site(home: Path, run: Run) -> Site:
    """Return a site with rotated audit files, and records in the current one."""
    site = Site(home, run, audit_rotate_bytes=4096)
    site.ask([vtp.Ping()] * 2, audit_rotate_bytes=2**20)
    assert list(site.data.glob("audit-*.log"))
    return site


@pytest.mark.parametrize("fault", AUDIT_FAULTS)
def test_the_original_file_continues_the_audit_log(tmp_path, run, fault):
    site, (name, damage) = audited_site(tmp_path, run), AUDIT_FAULTS[fault]
    original, before = (site.data / name).read_bytes(), site.tool("audit verify")
    damage(site.data / name)
    assert re.search("restore|copy it|put the newest copy", site.refusal())
    assert site.tool("audit verify").code != 0
    (site.data / name).write_bytes(original)
    assert site.tool("audit verify") == before
    assert site.key_count() == 20
    assert site.tool("audit verify").code == 0


@pytest.mark.parametrize("fault", AUDIT_FAULTS)
def test_moving_the_named_files_away_begins_an_audit_log_that_verifies(tmp_path, run, fault):
    site, (name, damage) = audited_site(tmp_path, run), AUDIT_FAULTS[fault]
    damage(site.data / name)
    (named,) = re.findall(r"move ((?:(?!move ).)*) away to begin a new", site.refusal())
    site.move_away(*(AUDIT_FILES.get(part, part) for part in re.split(", | and ", named)))
    assert site.key_count() == 20
    verified = site.tool("audit verify")
    assert verified.code == 0, verified.err
    assert "records=30\n" in verified.out
