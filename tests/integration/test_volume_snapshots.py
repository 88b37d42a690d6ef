"""The folders in which a file server or ZFS shows the snapshots of a volume are left alone."""

import os
import shutil

import pytest

from support.processes import FORMAT_3
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_storage import RealVfs, Store
from vaylix_storage.logical_backup import list_backups


@pytest.fixture(params=[".snapshot", ".zfs"])
def volume(request, tmp_path, monkeypatch):
    """A volume with another one at `wal/`. The test fails if a folder is entered or moved."""
    path, touched = tmp_path / "volume", []
    files = [top / request.param / "hourly.0/old.tmp" for top in (path, path / "wal")]
    for file in files:
        file.parent.mkdir(parents=True)
        file.touch()

    def watched(call):
        def watch(name, *arguments, **options):
            touched.extend([name] * (request.param in str(name).split("/")))
            return call(name, *arguments, **options)

        return watch

    with monkeypatch.context() as patch:
        patch.setattr(RealVfs, "is_mount_point", lambda _, each: each in {path, path / "wal"})
        for name in ("open", "scandir", "listdir"):
            patch.setattr(os, name, watched(getattr(os, name)))
        yield path
    assert (touched, all(file.exists() for file in files)) == ([], True)


def test_a_store_starts_on_such_a_volume_and_no_tool_reports_the_folder(volume, run):
    with Store.open(volume) as store:
        store.set(b"k", b"v")
    for tool in ("storage verify", "storage repair", "keys status"):
        done = run(*tool.split(), f"--data-dir={volume}")
        assert (done.code, ".snapshot" in done.err, ".zfs" in done.err) == (0, False, False)


@pytest.mark.parametrize(
    "tool", ["storage copy --data-dir", "pitr restore --to-sequence=2 --source-dir"]
)
def test_such_a_volume_is_an_empty_target(tool, volume, tmp_path, run):
    with Store.open(tmp_path / "data") as store:
        store.set(b"k", b"v")
    assert run(*tool.split(), str(tmp_path / "data"), f"--target-dir={volume}").code == 0
    with Store.open(volume) as store:
        assert store.get(b"k") == b"v"


def test_such_a_volume_is_migrated(volume, run):
    shutil.copytree(FORMAT_3 / "b_snapshot_and_wal", volume, dirs_exist_ok=True)
    assert run("storage", "migrate", f"--data-dir={volume}").code == 0


def test_such_a_volume_holds_no_backups(volume):
    assert list_backups(volume, RealVfs()) == []
    assert list(DirectoryStore(volume).list("")) == []
