"""`dump`: every entry, readably, of a damaged log as well."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

import msgspec
import pytest

from support.sample_directory import NOW_MS, Sample
from vaylix_storage import Batch, BatchKind
from vaylix_storage.commands import Expire, Set, SetOptions, encode_commands
from vaylix_storage.errors import DirectoryLockedError, FileSystemError
from vaylix_storage.offline.dump import (
    DumpDamage,
    DumpEntry,
    DumpHardState,
    DumpRecord,
    DumpSegment,
    JsonValue,
    describe,
    dump_log,
)
from vaylix_storage.offline.verify import State, verify_directory


@pytest.fixture
def sample() -> Sample:
    return Sample()


def dump(sample: Sample, *, live: bool = False) -> list[DumpRecord]:
    before = sample.files()
    records = list(dump_log(sample.path, vfs=sample.vfs, provider=sample.provider(), live=live))
    assert sample.files() == before
    return records


@pytest.mark.parametrize("clean", [True, False])
def test_every_entry_is_shown_once_with_all_there_is(sample: Sample, *, clean: bool) -> None:
    sample.fill(clean=clean)
    records = dump(sample)
    entries = [record for record in records if isinstance(record, DumpEntry)]
    assert [entry.index for entry in entries] == list(range(1, 17))
    assert entries[2] == DumpEntry(
        3,
        1,
        NOW_MS + 3,
        "keyspace",
        entries[3].size_bytes,
        3,
        2,
        {"command": "Set", "key": "key 3", "value": "v" * 40, "options": None},
    )
    assert entries[3].value == {"command": "Incr", "key": "n"}
    states = [record for record in records if isinstance(record, DumpHardState)]
    assert (states[-1].term, states[-1].commit, states[-1].vote) == (1, 16, "me")
    segments = [record for record in records if isinstance(record, DumpSegment)]
    assert [segment.first_index for segment in segments] == [1, 5, 7, 11, 13]


def test_records_are_lines_of_text_and_of_json(sample: Sample) -> None:
    sample.fill(clean=True)
    records = dump(sample)
    for record in records:
        assert "\n" not in str(record)
        decoded = msgspec.json.decode(msgspec.json.encode(record))
        assert decoded == msgspec.to_builtins(record)
    third = next(part for part in records if isinstance(part, DumpEntry) and part.index == 3)
    assert "3 term 1 at 1700000000003 keyspace" in str(third)


def test_a_damaged_log_is_shown_as_far_as_it_can_be_read(sample: Sample) -> None:
    sample.fill(clean=True)
    path = sample.wal / "7-10.wal"
    content = bytearray(sample.memory.content(path))
    content[500] ^= 1
    sample.memory.overwrite(path, bytes(content))
    records = dump(sample)
    (damage,) = [record for record in records if isinstance(record, DumpDamage)]
    assert (damage.path, damage.offset) == (str(path), 480)
    indexes = [record.index for record in records if isinstance(record, DumpEntry)]
    assert indexes == [*range(1, 9), *range(11, 17)]


def indexes_of(records: list[DumpRecord]) -> list[int]:
    return [record.index for record in records if isinstance(record, DumpEntry)]


def damage_of(records: list[DumpRecord]) -> list[DumpDamage]:
    return [record for record in records if isinstance(record, DumpDamage)]


@pytest.mark.parametrize("is_missing", [True, False])
def test_the_segments_before_a_lost_one_are_shown_and_so_is_the_gap(
    sample: Sample, *, is_missing: bool
) -> None:
    sample.fill(clean=True)
    path = sample.wal / "7-10.wal"
    if is_missing:
        sample.memory.remove(path)
    else:
        sample.memory.overwrite(path, bytes(64) + sample.memory.content(path)[64:])
    records = dump(sample)
    assert indexes_of(records) == [*range(1, 7), *range(11, 17)]
    *headers, gap = damage_of(records)
    assert [header.path for header in headers] == ([] if is_missing else [str(path)])
    assert gap.reason.endswith("the dump lacks entries 7 to 10")
    assert indexes_of(records[: records.index(gap)])[-1] == 6


@pytest.mark.medium
@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_whichever_segments_are_lost_a_dump_shows_the_rest_and_agrees_with_verify(
    count: int,
) -> None:
    entries = {
        "1-4.wal": range(1, 5),
        "5-6.wal": range(5, 7),
        "7-10.wal": range(7, 11),
        "11-12.wal": range(11, 13),
        "closed-13-16.wal": range(13, 17),
    }
    for lost in combinations(entries, count):
        sample = Sample()
        sample.fill(clean=True)
        for name in lost:
            sample.memory.remove(sample.wal / name)
        records = dump(sample)
        kept = [index for name in entries if name not in lost for index in entries[name]]
        assert indexes_of(records) == kept
        found = verify_directory(sample.path, vfs=sample.vfs, provider=sample.provider())
        assert bool(damage_of(records)) == (found.state is State.CORRUPT), lost


def test_a_missing_oldest_segment_is_damage_unless_a_snapshot_covers_it(sample: Sample) -> None:
    engine = sample.open()
    sample.append(engine, 4)
    engine.close()
    sample.memory.remove(sample.wal / "1-4.wal")
    (gap,) = damage_of(dump(sample))
    assert gap.reason.endswith("the dump lacks entries 1 to 4")


def test_segments_that_a_cut_has_superseded_are_neither_shown_nor_damage(sample: Sample) -> None:
    engine = sample.open()
    sample.append(engine, 1)
    for first_index in range(3, 13, 2):
        engine.log.append([uncommitted(first_index, term=1)])
    engine.log.sync()
    before = sample.files()
    engine.log.truncate_after(4)
    for first_index in range(5, 21, 2):
        engine.log.append([uncommitted(first_index, term=2)])
    engine.close()
    leftovers = [path for path in before if path.suffix == ".wal" and not sample.vfs.exists(path)]
    assert leftovers
    for path in leftovers:
        sample.vfs.create(path).close()
        sample.memory.overwrite(path, before[path])
    records = dump(sample)
    assert (indexes_of(records), damage_of(records)) == (list(range(1, 21)), [])


def uncommitted(first_index: int, *, term: int) -> Batch:
    return Batch.create(
        first_index=first_index,
        count=2,
        term=term,
        kind=BatchKind.KEYSPACE,
        timestamp_ms=NOW_MS,
        payload=encode_commands([Set(b"k", bytes(range(100 * term)))] * 2),
    )


def test_a_directory_in_use_is_refused_unless_live(sample: Sample) -> None:
    sample.fill(clean=True)
    engine = sample.open()
    with pytest.raises(DirectoryLockedError):
        dump(sample)
    sample.append(engine)
    assert any(
        isinstance(record, DumpEntry) and record.index == 18 for record in dump(sample, live=True)
    )


def test_a_missing_path_is_an_error(sample: Sample) -> None:
    with pytest.raises(FileSystemError, match="no such directory"):
        list(dump_log(sample.path, vfs=sample.vfs, provider=sample.provider()))


def test_the_caller_says_what_a_payload_means(sample: Sample) -> None:
    sample.fill(clean=True)

    def fail(batch: Batch) -> Sequence[JsonValue]:
        if batch.first_index == 1:
            raise ValueError("no idea")
        return ["all of it"]

    records = dump_log(sample.path, vfs=sample.vfs, provider=sample.provider(), decode=fail)
    values = [record.value for record in records if isinstance(record, DumpEntry)]
    assert values[:4] == ["cannot be decoded: no idea", None, "all of it", None]


def test_values_that_are_no_text_are_shown_as_digits() -> None:
    command = Set(b"\xff", b"text", SetOptions(ttl_ms=5))
    described = describe([command, Expire(b"k", 1)])
    assert isinstance(described, list)
    assert isinstance(described[0], dict)
    assert described[0]["key"] == {"hex": "ff"}
    assert described[0]["value"] == "text"
    assert msgspec.json.encode(described)
