"""A tool keeps a link at `wal/` in use, or refuses with a remedy that does."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.backup_site import site as site  # noqa: PLC0414 - a fixture
from vaylix_server.cli.command import root_command

pytestmark = pytest.mark.medium
FORMAT_3 = Path(__file__).parents[3] / "vaylix-storage/tests/data/format3/b_snapshot_and_wal"


def run(*words: object, exit_code: int = 0) -> str:
    done = CliRunner().invoke(root_command(), list(map(str, words)), catch_exceptions=False)
    assert done.exit_code == exit_code, done.output
    return done.stderr


def link_wal(data: Path, disk: Path) -> None:
    (data / "wal").rename(disk)
    (data / "wal").symlink_to(disk)


def test_a_migration_puts_the_new_log_behind_the_link(tmp_path: Path) -> None:
    data = shutil.copytree(FORMAT_3, tmp_path / "data")
    link_wal(data, tmp_path / "disk")
    (data / "backups").symlink_to(tmp_path)
    run("storage", "migrate", "--data-dir", data)
    assert [(data / name).resolve() for name in ("wal", "backups")] == [tmp_path / "disk", tmp_path]


def test_a_migration_within_a_directory_refuses_a_link_to_its_data(tmp_path: Path) -> None:
    data = shutil.copytree(FORMAT_3, tmp_path / "data")
    link_wal(data, tmp_path / "disk")
    (data / "auth.bin").symlink_to((data / "auth.bin").rename(tmp_path / "auth"))
    before = sorted(tmp_path.rglob("*"))
    assert "replace the link by a copy" in run(
        "storage", "migrate", "--data-dir", data, exit_code=1
    )
    assert sorted(tmp_path.rglob("*")) == before
    (tmp_path / "auth").replace(data / "auth.bin")
    run("storage", "migrate", "--data-dir", data)
    assert (data / "wal").resolve() == tmp_path / "disk"


@pytest.mark.parametrize("tool", ["backup", "pitr"])
async def test_a_forced_restore_leaves_the_log_behind_its_link(site, tool: str) -> None:
    async with site.server() as client:
        await site.write(client, b"1")
    data = shutil.copytree(site.path / "a/data", site.path / "data")
    link_wal(data, site.path / "disk")
    flags = {
        "backup": ("--backup-url", site.store, "--backup-key-file", site.key),
        "pitr": ("--source-dir", site.path / "a/data", "--to-sequence", 1),
    }
    restore = tool, "restore", "--target-dir", data, "--force", *flags[tool]
    before = sorted(site.path.rglob("*"))
    assert "leave wal/ in place, move its files" in run(*restore, exit_code=1)
    assert sorted(site.path.rglob("*")) == before
    (site.path / "disk").rename(site.path / "unmounted")
    assert "mount or create that directory" in run(*restore, exit_code=1)
    (site.path / "unmounted").rename(site.path / "disk")
    kept = site.path / "kept"
    (kept / "wal").mkdir(parents=True)
    for path in {*data.glob("*"), *data.glob("wal/*")} - {data / "wal"}:
        path.rename(kept / path.relative_to(data))
    run(*restore)
    assert list((site.path / "disk").glob("*.wal"))
    for directory in (data, kept):
        run("storage", "verify", "--data-dir", directory)
