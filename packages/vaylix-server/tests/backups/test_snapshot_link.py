"""`snapshot.bin` leads to the newest snapshot, and nothing depends on it."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_server.cli.command import root_command
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory

ONE_SNAPSHOT = Settings(snapshot_retain=1)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


async def write_and_save(data: Path, *values: bytes) -> str:
    """Take a snapshot after each value; return the log."""
    async with serve_in_memory(data.parent, ONE_SNAPSHOT) as server:
        client = await server.login()
        for value in values:
            assert await client.ask_all([vtp.Set(b"k", value), vtp.Save()]) == [vtp.Ok()] * 2
    return server.output.getvalue()


async def value_in(data: Path) -> vtp.Reply:
    async with serve_in_memory(data.parent) as server:
        return await (await server.login()).ask(vtp.Get(b"k"))


def check_link(data: Path) -> None:
    (snapshot,) = (data / "snapshots").iterdir()
    link = data / "snapshot.bin"
    assert link.readlink() == snapshot.relative_to(data)
    assert link.lstat().st_mtime_ns == snapshot.stat().st_mtime_ns


async def test_it_follows_each_snapshot_while_older_ones_are_removed(data: Path) -> None:
    async with serve_in_memory(data.parent, ONE_SNAPSHOT) as server:
        assert not (data / "snapshot.bin").is_symlink()
        client = await server.login()
        for value in (b"1", b"2"):
            await client.ask_all([vtp.Set(b"k", value), vtp.Save()])
            check_link(data)


@pytest.mark.parametrize("target", [None, "snapshots/999.snapshot", "keyring.bin"])
async def test_recovery_ignores_it_and_a_start_corrects_it(data: Path, target: str | None) -> None:
    await write_and_save(data, b"1")
    (data / "snapshot.bin").unlink()
    (data / "snapshot.bin.tmp").symlink_to("left by a crash")
    if target is not None:
        (data / "snapshot.bin").symlink_to(target)
    assert await value_in(data) == vtp.Value(b"1")
    check_link(data)


async def test_a_copy_that_followed_the_link_gets_a_link_again(tmp_path: Path) -> None:
    await write_and_save(tmp_path / "data", b"1")
    copy = Path(shutil.copytree(tmp_path / "data", tmp_path / "copy/data"))
    assert not (copy / "snapshot.bin").is_symlink()
    assert await value_in(copy) == vtp.Value(b"1")
    check_link(copy)


async def test_another_file_of_that_name_is_kept(data: Path) -> None:
    await write_and_save(data, b"1")
    (data / "snapshot.bin").unlink()
    (data / "snapshot.bin").write_bytes(b"of 0.9")
    assert "snapshot.bin was not made by this server" in await write_and_save(data, b"2")
    assert (data / "snapshot.bin").read_bytes() == b"of 0.9"


@pytest.mark.medium
async def test_a_file_system_without_links_takes_snapshots(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    await write_and_save(data, b"1")
    monkeypatch.setattr(Path, "symlink_to", refuse)
    await write_and_save(data, b"2")
    assert not (data / "snapshot.bin").is_symlink()
    assert "no link " in await write_and_save(data)
    assert await value_in(data) == vtp.Value(b"2")


@pytest.mark.medium
async def test_the_tools_take_no_notice_of_it(tmp_path: Path) -> None:
    data = tmp_path / "data"
    await write_and_save(data, b"1")
    (tmp_path / "copy").mkdir()
    for line in (
        "storage verify",
        "storage repair --yes",
        "storage migrate",
        f"storage copy --target-dir {tmp_path / 'copy/data'}",
        "keys rotate --no-wal-archive",
        "keys status",
        "pitr inspect",
    ):
        result = CliRunner().invoke(root_command(), [*line.split(), f"--data-dir={data}"])
        assert result.exit_code == 0, result.output
        assert "snapshot.bin" not in result.output
    for directory in (data, tmp_path / "copy/data"):
        assert await value_in(directory) == vtp.Value(b"1")
        check_link(directory)
