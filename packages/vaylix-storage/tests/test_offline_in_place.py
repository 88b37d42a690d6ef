"""Copy, restore and repair where no directory can be renamed, and which targets count as empty."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from pathlib import Path

import pytest

from support.container_disk import ContainerDisk
from support.crashes import Arm, stops
from support.sample_directory import NOW_MS, Sample
from vaylix_storage import RealVfs
from vaylix_storage.errors import FileSystemError, StorageError
from vaylix_storage.offline.copying import copy_directory
from vaylix_storage.offline.pitr import Point, RestoreOptions, restore
from vaylix_storage.offline.repair import RepairResult, repair_directory
from vaylix_storage.offline.verify import State, verify_directory
from vaylix_storage.testing import SURVIVALS, MemoryVfs

TARGET = Path("/lib/target")
Fill = Callable[[Sample, Path], object]


def copy_to(sample: Sample, target: Path) -> object:
    return copy_directory(sample.path, target, vfs=sample.vfs, provider_for=sample.provider)


def restore_to(sample: Sample, target: Path) -> object:
    return restore(
        sample.path,
        target,
        Point(sequence=16),
        vfs=sample.vfs,
        provider=sample.provider(),
        target_provider=sample.provider,
        options=RestoreOptions(now_ms=NOW_MS),
    )


def filled(vfs: MemoryVfs) -> Sample:
    sample = Sample(vfs=vfs)
    sample.fill(clean=True)
    return sample


def put(vfs: MemoryVfs, directory: Path, name: str) -> Path:
    path = directory / name
    vfs.make_directory(path if name.endswith("/") else path.parent)
    if not name.endswith("/"):
        vfs.create(path).close()
        vfs.sync_directory(path.parent)
    return path


@pytest.mark.medium
@pytest.mark.parametrize("fill", [copy_to, restore_to, lambda sample, path: sample.contents(path)])
@pytest.mark.parametrize(
    "name",
    [
        *(".gitkeep", ".gitignore", ".keep", "LOCK", "server.lock", "lost+found/"),
        *("wal/", "wal/.gitkeep", "wal/lost+found/", ".repair-17/repair.txt"),
    ],
)
def test_a_start_a_copy_and_a_restore_accept_the_same_empty_directories(
    fill: Fill, name: str
) -> None:
    sample = filled(MemoryVfs())
    path = put(sample.memory, TARGET, name)
    fill(sample, TARGET)
    assert len(sample.contents(TARGET)) == (9 if fill in (copy_to, restore_to) else 0)
    assert sample.vfs.exists(path)
    assert sample.vfs.list_subdirectories(TARGET.parent) == [TARGET.name]


@pytest.mark.parametrize("fill", [copy_to, restore_to])
def test_an_empty_directory_in_a_read_only_parent_is_a_target(fill: Fill) -> None:
    vfs = ContainerDisk()
    sample = filled(vfs)
    vfs.make_directory(TARGET)
    vfs.read_only.add(TARGET.parent)
    fill(sample, TARGET)
    assert len(sample.contents(TARGET)) == 9


@pytest.mark.parametrize("fill", [copy_to, restore_to])
@pytest.mark.parametrize("name", ["wal/1-4.wal", "wal/notes.txt", "notes.txt"])
def test_the_refusal_of_a_volume_names_what_is_in_the_way(fill: Fill, name: str) -> None:
    vfs = ContainerDisk()
    sample = filled(vfs)
    vfs.mount(TARGET)
    vfs.mount(TARGET / "wal")
    path = put(vfs, TARGET, name)
    with pytest.raises(StorageError, match=f"not empty.*: it holds {Path(name).parts[0]} "):
        fill(sample, TARGET)
    assert list(sample.files(TARGET)) == [path]


@pytest.mark.parametrize("fill", [copy_to, restore_to])
def test_a_link_at_wal_counts_as_empty_only_without_a_log(fill: Fill, tmp_path: Path) -> None:
    sample = Sample(tmp_path / "data", RealVfs())
    sample.fill(clean=True)
    (tmp_path / "disk").mkdir()
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "wal").symlink_to(tmp_path / "disk")
    fill(sample, tmp_path / "first")
    with pytest.raises(StorageError, match="not empty"):
        fill(sample, tmp_path / "second")
    assert len(sample.contents(tmp_path / "first")) == 9


@pytest.mark.parametrize("fill", [copy_to, restore_to])
def test_a_target_with_only_a_link_is_filled_and_keeps_it(fill: Fill, tmp_path: Path) -> None:
    sample, target = Sample(tmp_path / "data", RealVfs()), tmp_path / "target"
    sample.fill(clean=True)
    target.mkdir()
    (target / "dumps").symlink_to(tmp_path / "elsewhere")
    fill(sample, target)
    assert len(sample.contents(target)) == 9
    assert (target / "dumps").is_symlink()


@pytest.mark.parametrize("fill", [copy_to, restore_to])
def test_a_dangling_link_at_wal_is_refused_until_its_directory_exists(
    fill: Fill, tmp_path: Path
) -> None:
    sample, target = Sample(tmp_path / "data", RealVfs()), tmp_path / "target"
    sample.fill(clean=True)
    target.mkdir()
    (target / "wal").symlink_to(tmp_path / "disk")
    with pytest.raises(FileSystemError, match="disk, which does not exist"):
        fill(sample, target)
    assert {*tmp_path.iterdir(), *target.iterdir()} == {sample.path, target, target / "wal"}
    (tmp_path / "disk").mkdir()
    fill(sample, target)
    assert len(sample.contents(target)) == 9


@pytest.mark.long
@pytest.mark.parametrize("fill", [copy_to, restore_to])
@pytest.mark.parametrize("arm", [MemoryVfs.crash_at, MemoryVfs.fail_at])
def test_a_stop_leaves_a_target_with_a_log_volume_empty_or_refused_or_whole(
    fill: Fill, arm: Arm
) -> None:
    prepared = ContainerDisk()
    filled(prepared)
    prepared.mount(TARGET)
    prepared.mount(TARGET / "wal")
    kept = [put(prepared, TARGET, name) for name in (".gitkeep", "wal/.gitkeep")]
    prepared.read_only.add(TARGET.parent)
    put(prepared, Path("/data"), "interim.json")
    for attempt in stops(arm):
        vfs = deepcopy(prepared)
        sample = Sample(vfs=vfs)
        with attempt.during(vfs):
            fill(sample, TARGET)
        if arm is MemoryVfs.crash_at:
            vfs.power_cut(*SURVIVALS[attempt.call % len(SURVIVALS)])
        else:
            vfs.kill()
        is_unfinished = vfs.exists(TARGET / "UNFINISHED")
        if is_unfinished:
            with pytest.raises(FileSystemError, match="never finished"):
                sample.open(TARGET)
        if is_unfinished or not vfs.exists(TARGET / "node.json"):
            fill(sample, TARGET)
        assert len(sample.contents(TARGET)) == 9
        assert all(map(vfs.exists, kept))
    assert attempt.call > 30


def damaged_volume() -> ContainerDisk:
    """Return a disk whose directory has damaged history and a damaged end of the log."""
    vfs = ContainerDisk()
    sample = filled(vfs)
    vfs.mount(sample.path)
    vfs.mount(sample.wal)
    vfs.read_only.add(sample.path.parent)
    for name in ("1-4.wal", "closed-13-16.wal"):
        content = bytearray(vfs.content(sample.wal / name))
        content[500] ^= 1
        vfs.overwrite(sample.wal / name, bytes(content))
    return vfs


def repair(sample: Sample, now_ms: int = NOW_MS) -> RepairResult:
    return repair_directory(
        sample.path,
        vfs=sample.vfs,
        provider=sample.provider(),
        confirm=lambda _plan: True,
        now_ms=now_ms,
    )


def test_what_a_repair_sets_aside_within_a_directory_disturbs_no_other_tool() -> None:
    vfs = damaged_volume()
    sample = Sample(vfs=vfs)
    copies = sample.path / f".repair-{NOW_MS}"
    result = repair(sample)
    assert result.plan is not None
    assert result.plan.copies == copies
    assert sample.vfs.list_directory(copies / "wal") == ["1-4.wal", "closed-13-16.wal"]
    found = verify_directory(sample.path, vfs=sample.vfs, provider=sample.provider())
    assert found.state is not State.CORRUPT
    assert f"{copies}: set aside by a repair; no server needs it" in found.notes
    vfs.read_only.clear()
    copy_to(sample, TARGET)
    assert not sample.vfs.exists(TARGET / copies.name)
    assert sample.contents(TARGET) == sample.contents()


def test_a_repair_of_a_volume_keeps_its_copies_beside_it_if_it_can() -> None:
    vfs = damaged_volume()
    vfs.read_only.clear()
    repair(Sample(vfs=vfs))
    assert vfs.exists(Path(f"/data.repair-{NOW_MS}/repair.txt"))


@pytest.mark.long
@pytest.mark.parametrize("arm", [MemoryVfs.crash_at, MemoryVfs.fail_at])
def test_a_stop_of_a_repair_within_a_volume_loses_no_original(arm: Arm) -> None:
    prepared = damaged_volume()
    before = Sample(vfs=prepared).files()
    for attempt in stops(arm):
        vfs = deepcopy(prepared)
        sample = Sample(vfs=vfs)
        with attempt.during(vfs):
            repair(sample)
        vfs.power_cut(*SURVIVALS[attempt.call % len(SURVIVALS)])
        after = sample.files()
        for path, content in before.items():
            copy = sample.path / f".repair-{NOW_MS}" / path.relative_to(sample.path)
            assert content in (after.get(path), after.get(copy))
        assert repair(sample, NOW_MS + 1).verification.state is not State.CORRUPT
        assert len(sample.contents()) == 8
    assert attempt.call > 20
