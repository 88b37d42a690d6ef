"""A start neither reads nor needs the segments that the snapshot covers."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from support.crashes import stops
from support.sample_directory import NOW_MS, Sample
from vaylix_storage import Batch, BatchKind, RetentionPolicy, SnapshotMeta, Store
from vaylix_storage.errors import CorruptionError
from vaylix_storage.offline.copying import copy_directory
from vaylix_storage.offline.keys import rotate_keys
from vaylix_storage.offline.repair import repair_directory
from vaylix_storage.offline.verify import State, verify_directory
from vaylix_storage.testing import MemoryVfs, Survival

COPIES = Path(f"/data.repair-{NOW_MS}/wal")
HISTORY = ["1-4.wal", "5-6.wal", "7-10.wal", "11-12.wal"]
KEYS = {b"key %d" % index for index in range(1, 17, 2)} | {b"n"}


def filled(vfs=None) -> Sample:
    sample = Sample(vfs=vfs)
    sample.fill(clean=True)
    return sample


def flip(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


def damage(sample, name, how=400) -> None:
    path, vfs = sample.wal / name, sample.memory
    if how == "missing":
        vfs.remove(path)
    else:
        data = vfs.content(path)
        vfs.overwrite(path, data[:300] if how == "short" else flip(data, how))


def state_of(sample) -> State:
    return verify_directory(sample.path, vfs=sample.vfs, provider=sample.provider()).state


def repair(sample, now_ms=NOW_MS):
    return repair_directory(
        sample.path,
        vfs=sample.vfs,
        provider=sample.provider(),
        confirm=lambda _: True,
        now_ms=now_ms,
    )


@pytest.mark.parametrize("how", [20, 400, "short", "missing"])
@pytest.mark.parametrize(("position", "restorable"), [(1, 6), (2, 12), (3, 12)])
def test_damaged_history_stops_no_start_and_is_found_and_set_aside(position, restorable, how):
    sample = filled()
    damage(sample, HISTORY[position], how)
    lost = {
        path: data for path, data in sample.files().items() if path.name in HISTORY[: position + 1]
    }
    for _ in range(2):
        assert sample.contents().keys() == KEYS
    assert state_of(sample) is State.CORRUPT
    result = repair(sample)
    assert f"recovery to entries 1 to {restorable - 1}" in result.plan.lines()[0]
    assert result.plan.history.restorable_ms == NOW_MS + restorable
    assert sample.files(COPIES) == {COPIES / path.name: data for path, data in lost.items()}
    assert state_of(sample) is State.CLEAN
    assert sample.contents().keys() == KEYS


def test_a_missing_segment_can_be_put_back_after_starts_without_it():
    sample = filled()
    engine = sample.open()
    sample.snapshot(engine)
    engine.close()
    sample.vfs.rename(sample.wal / "13-16.wal", Path("/away"))
    for _ in range(2):
        engine = sample.open()
        assert {path.name for path in engine.log.recovery.unreachable} == {*HISTORY}
        engine.close()
    sample.vfs.rename(Path("/away"), sample.wal / "13-16.wal")
    assert state_of(sample) is State.CLEAN
    assert len(list(sample.open().log.read(1))) == 8


@pytest.mark.parametrize("how", [20, 400, "short", "missing"])
def test_damage_after_the_snapshot_stops_a_start_and_a_repair(how):
    sample = filled()
    sample.open().close()
    damage(sample, "13-16.wal", how)
    with pytest.raises(CorruptionError):
        sample.open()
    with pytest.raises(CorruptionError) as caught:
        repair(sample)
    assert "repair" not in caught.value.remedy


def test_a_fallback_to_the_older_snapshot_needs_only_the_history_after_that():
    before, after = filled(), filled()
    for sample, name in ((before, "5-6.wal"), (after, "7-10.wal")):
        damage(sample, name)
        sample.memory.remove(sample.path / "snapshots" / "12.snapshot")
    assert repair(before).is_done
    assert before.contents().keys() == KEYS
    with pytest.raises(CorruptionError):
        repair(after)


class MountPoint(MemoryVfs):
    def rename(self, source, target):
        if source.parts[1] != target.parts[1]:
            raise OSError(errno.EXDEV, "another file system")
        super().rename(source, target)


@pytest.mark.long
@pytest.mark.parametrize("disk", [MemoryVfs, MountPoint])
@pytest.mark.parametrize("cut", Survival)
def test_a_repair_of_history_may_crash_at_each_call(disk, cut):
    for attempt in stops(MemoryVfs.crash_at):
        sample = filled(disk())
        damage(sample, "5-6.wal")
        sample.memory.power_cut()
        with attempt.during(sample.memory):
            repair(sample)
        if attempt.has_finished:
            break
        sample.memory.power_cut(data=cut, names=cut)
        assert sample.contents().keys() == KEYS
        assert repair(sample, NOW_MS + 1).verification.state is State.CLEAN
    assert sorted(sample.vfs.list_directory(COPIES)) == HISTORY[:2]


@pytest.mark.parametrize(
    ("since", "damaged", "first_index"),
    [
        (3, None, 1),
        (4, None, 5),
        (9, None, 7),
        (10, None, 11),
        (99, None, 13),
        (5, "5-6.wal", 5),
        (8, "5-6.wal", 7),
    ],
)
def test_retention_by_age_finds_the_times_of_skipped_history(since, damaged, first_index):
    sample = filled()
    if damaged:
        damage(sample, damaged)
    engine = sample.open()
    engine.apply_retention(RetentionPolicy(segment_age_ms_max=1000), NOW_MS + since + 1000)
    assert engine.log.first_index == first_index


@pytest.mark.parametrize(
    ("since", "snapshots_max", "first_index"),
    [(5, 2, 1), (6, 2, 7), (11, 2, 7), (12, 2, 13), (99, 2, 13), (5, 1, 5), (11, 1, 11)],
)
def test_a_recovery_window_keeps_the_log_after_its_base(since, snapshots_max, first_index):
    engine = filled().open()
    policy = RetentionPolicy(recovery_window_ms=1000, snapshots_max=snapshots_max)
    engine.apply_retention(policy, NOW_MS + since + 1000)
    assert engine.log.first_index == first_index


@pytest.mark.medium
@pytest.mark.parametrize("snapshot_index", [700, 800])
def test_a_large_skipped_segment_is_read_from_any_entry(snapshot_index):
    sample = Sample()
    engine = sample.open(segment_bytes_max=0)
    for number in range(400):
        sample.append(engine, size=10_000 + number)
    writer = engine.create_snapshot(SnapshotMeta(snapshot_index, 1, NOW_MS, NOW_MS))
    engine.commit_snapshot(writer.finish())
    batches, facts = list(engine.log.read(1)), engine.log.segments()[0]
    engine.close()
    damage(sample, "1-800.wal", 50_000)
    log = sample.open().log
    assert log.recovery.batch_count < 110
    for index in (301, 599, 799):
        assert list(log.read(index)) == batches[index // 2 :]
    assert (log.segments()[0], log.term_of(301)) == (facts, 1)
    assert 500 < log.index_before(800, 100_000) < 780
    with pytest.raises(CorruptionError):
        list(log.read(1))


def test_an_installed_snapshot_is_still_compared_with_the_history_that_it_covers(monkeypatch):
    sample = filled()
    engine = sample.open()
    writer = engine.create_snapshot(SnapshotMeta(16, 2, NOW_MS, NOW_MS))
    # The process ends between the manifest and the reset.
    monkeypatch.setattr(type(engine.log), "reset", lambda *_: engine.abandon())
    engine.commit_snapshot(writer.finish(), installed=True)
    assert sample.open().log.recovery.was_reset


def test_a_store_opens_with_only_the_headers_of_its_history(tmp_path):
    with Store.open(tmp_path, retention=RetentionPolicy()) as store:
        store.set(b"key", b"value")
        store.snapshot()
    (path,) = (tmp_path / "wal").glob("[0-9]*.wal")
    path.write_bytes(path.read_bytes()[:256])
    with Store.open(tmp_path) as store:
        assert store.get(b"key") == b"value"


@pytest.mark.parametrize("terms", [(1, 1, 1, 4), (1, 1, 3, 4), (1, 2, 3, 4)])
def test_the_term_before_the_log_is_known_after_skipped_history_is_removed(terms):
    sample = Sample()
    engine = sample.open(segment_bytes_max=0)
    fields = {"count": 1, "kind": BatchKind.KEYSPACE, "timestamp_ms": NOW_MS, "payload": b"x"}
    for index, term in enumerate(terms, 1):
        engine.log.append([Batch.create(first_index=index, term=term, **fields)])
        if index == 2:
            engine.log.rotate()
    engine.commit_snapshot(engine.create_snapshot(SnapshotMeta(4, 4, NOW_MS, NOW_MS)).finish())
    engine.close()
    log = sample.open().log
    for index in (2, 4):
        assert log.remove_before(index + 1)
        assert log.term_of(index) == terms[index - 1]


def test_a_rotation_keeps_the_key_that_only_unreachable_history_needs():
    sample = filled()
    sample.vfs.rename(sample.wal / "5-6.wal", Path("/away"))
    for _ in range(3):
        rotate_keys(sample.path, vfs=sample.vfs, provider=sample.provider(), now_ms=NOW_MS)
        engine = sample.open()
        sample.append(engine)
        sample.snapshot(engine)
        engine.apply_retention(RetentionPolicy(segments_max=0), NOW_MS)
        engine.close()
    assert sample.open().log.recovery.unreachable == (sample.wal / "1-4.wal",)


@pytest.mark.parametrize("how", [20, 400, "missing"])
def test_the_refusal_of_a_copy_names_the_repair(how):
    sample = filled()
    damage(sample, "5-6.wal", how)
    with pytest.raises(CorruptionError, match="vaylix storage repair"):
        copy_directory(sample.path, Path("/copy"), vfs=sample.vfs, provider_for=sample.provider)
