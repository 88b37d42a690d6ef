"""A tool keeps a link at `wal/` in use, or says how to put it back."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from vaylix_server.cli.command import root_command

pytestmark = pytest.mark.medium
FORMAT_3 = Path(__file__).parents[3] / "vaylix-storage/tests/data/format3/b_snapshot_and_wal"


def run(*words: object) -> str:
    done = CliRunner().invoke(root_command(), list(map(str, words)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stderr


def link_wal(data: Path, disk: Path) -> None:
    (data / "wal").rename(disk)
    (data / "wal").symlink_to(disk)


def follow_remedy(warning: str, kept: Path, data: Path) -> None:
    old, aside, new = kept / "wal", kept / "wal.old", data / "wal"
    assert f"warning: the symbolic link at {new} has moved to {old}" in warning
    aside.mkdir()
    for source, target in ((old, aside), (new, old)):
        for file in source.iterdir():
            file.rename(target / file.name)
    new.rmdir()
    old.rename(new)
    aside.rename(old)
    run("storage", "verify", "--data-dir", data)


def test_a_migration_puts_the_new_log_behind_the_link(tmp_path: Path) -> None:
    data = shutil.copytree(FORMAT_3, tmp_path / "data")
    link_wal(data, tmp_path / "disk")
    assert "has moved" not in run("storage", "migrate", "--data-dir", data)
    assert (data / "wal").resolve() == tmp_path / "disk"


def test_a_migration_that_renames_a_directory_with_further_links_warns(tmp_path: Path) -> None:
    data = shutil.copytree(FORMAT_3, tmp_path / "data")
    link_wal(data, tmp_path / "disk")
    (data / "snapshot.bin").symlink_to((data / "snapshot.bin").rename(tmp_path / "snapshot"))
    follow_remedy(run("storage", "migrate", "--data-dir", data), tmp_path / "data.format3", data)


@pytest.mark.parametrize("tool", ["backup", "pitr"])
async def test_a_forced_restore_says_how_to_put_the_link_back(site, tool: str) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    data = shutil.copytree(site.path / "a/data", site.path / "data")
    link_wal(data, site.path / "disk")
    flags = {
        "backup": ("--backup-url", site.store, "--backup-key-file", site.key),
        "pitr": ("--source-dir", site.path / "a/data", "--to-sequence", 1),
    }
    restore = tool, "restore", "--target-dir", data, "--force", *flags[tool]
    warning = run(*restore)
    (kept,) = site.path.glob("data.replaced-*")
    follow_remedy(warning, kept, data)
    run("storage", "verify", "--data-dir", kept)
    assert "warning" not in run(*restore, "--target-dir", kept)
