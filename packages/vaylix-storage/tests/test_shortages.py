"""A full disk, a process without file descriptors, a directory that is taken away."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

import msgspec
import pytest

from support.batch_list import (
    ARCHIVE,
    NOW_MS,
    PATH,
    make_batch,
    open_engine,
    state_of,
    take_snapshot,
)
from vaylix_storage import Batch, Engine, EngineOptions, RetentionPolicy
from vaylix_storage.backend import wal_storage
from vaylix_storage.directory._archive import list_periods
from vaylix_storage.errors import CorruptionError, LogPoisonedError
from vaylix_storage.testing import MemoryVfs

MIB = 1024 * 1024
# All history is kept as long as there is space.
OPTIONS = EngineOptions(
    segment_bytes_max=MIB, retention=RetentionPolicy(segments_max=None, snapshots_max=1)
)


def write(engine: Engine, count: int) -> Batch:
    """Append batches of 100 kB; return the last."""
    for _ in range(count):
        batch = make_batch(engine.log.last_index + 1, payload_bytes=100_000)
        engine.log.append([batch])
        engine.log.sync()
    return batch


def write_with_snapshots(engine: Engine, count: int) -> Batch:
    """Append batches, with a snapshot of the last one, which is the state, after each ten."""
    for _ in range(count // 10):
        last = write(engine, 10)
        take_snapshot(engine, [last])
        engine.apply_retention(None, NOW_MS)
    return last


@pytest.mark.medium
def test_history_goes_before_a_write_is_refused() -> None:
    vfs = MemoryVfs(reserves_space=True)
    vfs.capacity_bytes = 12 * MIB
    engine = open_engine(vfs, OPTIONS)
    last = write_with_snapshots(engine, 300)
    assert engine.log.first_index > 300, "30 MB of log were written to 12 MiB"
    assert engine.log.size_bytes > 4 * MIB, "no more goes than has to"
    assert state_of(engine) == [last]
    vfs.kill()
    engine = open_engine(vfs, OPTIONS)
    assert state_of(engine) == [last]


@pytest.mark.medium
def test_what_no_snapshot_holds_stays_and_the_write_is_refused() -> None:
    vfs = MemoryVfs(reserves_space=True)
    vfs.capacity_bytes = 12 * MIB
    engine = open_engine(vfs, OPTIONS)
    with pytest.raises(LogPoisonedError, match="no space left"):
        write(engine, 300)
    durable_index = engine.log.durable_index
    vfs.kill()
    vfs.capacity_bytes = None
    engine = open_engine(vfs, OPTIONS)
    assert engine.log.first_index == 1
    assert engine.log.last_index == durable_index


@pytest.mark.medium
def test_a_node_whose_followers_may_need_the_log_keeps_it() -> None:
    options = msgspec.structs.replace(OPTIONS, keeps_history=True)
    vfs = MemoryVfs(reserves_space=True)
    engine, last = filled(vfs, options)
    assert engine.plan_room(MIB).segments == ()
    vfs.capacity_bytes = vfs_size(vfs) + 4 * MIB
    with pytest.raises(LogPoisonedError, match="no space left"):
        write_with_snapshots(engine, 100)
    vfs.kill()
    vfs.capacity_bytes = None
    engine = open_engine(vfs, options)
    assert engine.log.first_index == 1
    assert state_of(engine)[0].first_index >= last.first_index


MEMBER = msgspec.structs.replace(OPTIONS, keeps_history=True, releases_history=True)


def test_the_log_that_is_kept_for_others_is_planned_for_removal_when_space_is_short() -> None:
    storage = wal_storage(filled(MemoryVfs(), MEMBER)[0])
    storage.keep_log_from(1)
    assert storage.disk.plan_room(1) > 0
    storage.snapshots.prune()
    assert storage.log.first_index == 21, "no more goes than has to"


def test_an_append_removes_the_log_that_is_kept_for_others_once_it_is_released() -> None:
    vfs = MemoryVfs(reserves_space=True)
    engine, last = filled(vfs, MEMBER)
    history = wal_storage(engine).history
    assert history.find_obstacle(MIB) == 0
    vfs.capacity_bytes = vfs_size(vfs) + MIB // 2
    write(engine, 1)
    assert (engine.log.first_index, history.find_obstacle(MIB)) == (1, last.last_index)
    history.release(last.last_index)
    assert history.find_obstacle(MIB) == 0
    write(engine, 20)
    assert engine.log.first_index > 1


def test_a_start_on_a_full_disk_removes_the_log_that_is_kept_for_others() -> None:
    vfs = MemoryVfs(reserves_space=True)
    engine, last = filled(vfs, MEMBER)
    following = write(engine, 1)
    engine.close()
    vfs.capacity_bytes = vfs_size(vfs)
    engine = open_engine(vfs, MEMBER)
    assert state_of(engine) == [last, following]
    with pytest.raises(LogPoisonedError, match="no space left"):
        write(engine, 100)
    assert engine.log.first_index == 21, "what is left stays until it is released"


def filled(vfs: MemoryVfs, options: EngineOptions = OPTIONS) -> tuple[Engine, Batch]:
    """A directory with two segments of history."""
    engine = open_engine(vfs, options)
    last = write_with_snapshots(engine, 20)
    assert engine.log.segment_count == 3
    return engine, last


@pytest.mark.medium
@pytest.mark.parametrize("is_clean", [True, False])
def test_a_start_on_a_full_disk_reclaims_space_in_the_same_way(is_clean: bool) -> None:
    vfs = MemoryVfs(reserves_space=True)
    engine, _ = filled(vfs)
    last = write_with_snapshots(engine, 20)
    following = write(engine, 1)
    engine.close() if is_clean else vfs.kill()
    vfs.capacity_bytes = vfs_size(vfs)
    engine = open_engine(vfs, OPTIONS)
    assert engine.log.first_index > 1
    assert state_of(engine) == [last, following]
    write_with_snapshots(engine, 100)


def test_a_start_on_a_full_disk_keeps_the_log_that_can_replace_a_damaged_snapshot() -> None:
    vfs = MemoryVfs(reserves_space=True)
    engine = open_engine(vfs, OPTIONS)
    snapshot = engine.snapshot_path(write_with_snapshots(engine, 30).last_index)
    engine.close()
    content = bytearray(vfs.content(snapshot))
    content[len(content) // 2] ^= 1
    vfs.overwrite(snapshot, bytes(content))
    vfs.capacity_bytes = vfs_size(vfs)
    segments = vfs.list_directory(PATH / "wal")
    with pytest.raises(CorruptionError):
        state_of(open_engine(vfs, OPTIONS))
    assert vfs.list_directory(PATH / "wal") == segments


def vfs_size(vfs: MemoryVfs) -> int:
    space = vfs.disk_space(PATH)
    return space.total - space.free


def with_archive(segment_bytes_max: int) -> EngineOptions:
    return EngineOptions(
        segment_bytes_max=segment_bytes_max,
        retention=OPTIONS.retention,
        archive_directory=ARCHIVE,
    )


def find_no_space(vfs: MemoryVfs, engine: Engine) -> None:
    """Let the disk be full for a moment when the log next reserves space for an append."""
    while engine.log.appends_at_once:
        write(engine, 1)
    vfs.fail_at(vfs.call_count + 1, errno.ENOSPC)
    engine.log.append([make_batch(engine.log.last_index + 1, payload_bytes=600_000)])


@pytest.mark.parametrize("is_archived", [True, False])
def test_what_is_removed_from_a_full_disk_is_archived_before_or_stays(is_archived: bool) -> None:
    vfs = MemoryVfs(reserves_space=True)
    engine, _ = filled(vfs, with_archive(MIB))
    engine.close()
    engine = open_engine(vfs, with_archive(64 * MIB))
    oldest = engine.log.segments()[0]
    if not is_archived:
        vfs.create(ARCHIVE / engine.directory.timeline.hex() / "wal").close()
    find_no_space(vfs, engine)
    if is_archived:
        (timeline,) = list_periods(ARCHIVE, vfs=vfs)
        assert [part.last_index for part in timeline.segments] == [oldest.last_index]
        assert engine.log.first_index == oldest.last_index + 1
    else:
        assert engine.log.first_index == oldest.first_index


@pytest.mark.parametrize("error", [errno.EMFILE, errno.ENFILE, errno.ENOSPC])
def test_a_segment_that_cannot_be_started_is_tried_again(error: int) -> None:
    vfs = MemoryVfs()
    engine = open_engine(vfs, OPTIONS)
    written = [write(engine, 1) for _ in range(11)]
    assert engine.log.segment_count == 1
    # Giving back space and a sync of the old segment come before the new one is created.
    vfs.fail_at(vfs.call_count + 3, error)
    written.append(write(engine, 1))
    assert engine.log.segment_count == 1, "the old one has gone on"
    written.append(write(engine, 1))
    assert engine.log.segment_count == 2
    assert state_of(engine) == written
    vfs.power_cut()
    assert state_of(open_engine(vfs, OPTIONS)) == written


def open_real(path: Path) -> Engine:
    return Engine.open(path, options=OPTIONS, now_ms=NOW_MS)


@pytest.mark.parametrize("deed", ["remove", "rename", "replace"])
def test_a_directory_that_is_taken_away_poisons_the_log(tmp_path: Path, deed: str) -> None:
    path = tmp_path / "data"
    engine = open_real(path)
    write(engine, 1)
    engine.log.check_place()
    if deed == "remove":
        shutil.rmtree(path)
    else:
        path.rename(tmp_path / "old")
    if deed == "replace":
        shutil.copytree(tmp_path / "old", path)
    for act in (engine.log.check_place, lambda: write(engine, 1)):
        with pytest.raises(LogPoisonedError, match="removed or replaced"):
            act()
    engine.abandon()


@pytest.mark.parametrize("pattern", ["wal/closed-*", "snapshots/*"])
def test_a_refused_start_changes_no_file(tmp_path: Path, pattern: str) -> None:
    engine = open_real(tmp_path)
    write_with_snapshots(engine, 10)
    write(engine, 1)
    engine.close()
    (damaged,) = tmp_path.glob(pattern)
    content = bytearray(damaged.read_bytes())
    content[len(content) // 2] ^= 1
    damaged.write_bytes(content)

    def inspect_once() -> dict[Path, tuple[int, int]]:
        found = [path for path in tmp_path.rglob("*") if path.is_file()]
        return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in found}

    before = inspect_once()
    with pytest.raises(CorruptionError) as caught:
        open_real(tmp_path)
    assert inspect_once() == before
    assert "vaylix storage repair" in str(caught.value.remedy)
