"""A directory that goes back to a copy, or changes its keys, and the archive that it leaves."""

from __future__ import annotations

from copy import deepcopy
from itertools import count
from pathlib import Path

import pytest

from support.sample_directory import keyspace_of
from support.sample_history import (
    ARCHIVE,
    SOURCE,
    TARGET,
    PastWriter,
    State,
    files_below,
    provider_of,
    state_of,
)
from vaylix_storage import (
    Engine,
    EngineOptions,
    FileKeyProvider,
    RetentionPolicy,
)
from vaylix_storage.errors import KeyringError, RestorePointError, StorageError
from vaylix_storage.offline.keys import rewrap_keys, rotate_keys
from vaylix_storage.offline.pitr import Point, RestoreOptions, inspect, restore
from vaylix_storage.offline.pitr.history import History
from vaylix_storage.testing import MemoryVfs, SimulatedCrash

pytestmark = pytest.mark.long

NEW_KEY = Path("/node/new.key")


class Node(PastWriter):
    """A writer with a clock, which can go back to a copy. `held` is its state at each time."""

    def __init__(self, *, keep: int = 1, snapshots: int = 1) -> None:
        self.vfs, self.keep, self.snapshots = MemoryVfs(), keep, snapshots
        self.clock = count(10, 10)
        self.key_file = SOURCE / "storage.key"
        self.archive_age_ms: int | None = None
        self.held: dict[int, State] = {}
        self.start()

    def start(self) -> None:
        self.engine = Engine.open(
            SOURCE,
            vfs=self.vfs,
            provider=FileKeyProvider(self.key_file, vfs=self.vfs),
            options=EngineOptions(
                segment_bytes_max=700,
                retention=RetentionPolicy(segments_max=self.keep, snapshots_max=self.snapshots),
                archive_directory=ARCHIVE,
                archive_age_ms_max=self.archive_age_ms,
            ),
            now_ms=next(self.clock),
        )
        self.keyspace = keyspace_of(self.engine)
        listed = self.keyspace.list_all(0, 10**9)
        assert isinstance(listed, list)
        self.counts = {key: int(value) for key, value in listed}
        self.states, self.times = [dict(listed)], []

    def write(self, key: bytes, batches: int, *, width: int = 1) -> list[int]:
        """Write batches, with a snapshot after every fourth; return their times."""
        times = [next(self.clock) for _ in range(batches)]
        for number, time_ms in enumerate(times, 1):
            self.append([key] * width, time_ms)
            self.held[time_ms] = self.states[-1]
            if number % 4 == 0:
                self.snapshot()
        return times

    def copy(self, name: str, source: Path = SOURCE) -> Path:
        """Copy the files as they are, like `cp -a` or a volume snapshot."""
        target = SOURCE.with_name(name)
        put(self.vfs, files_below(self.vfs, source), source, target)
        return target

    def go_back(self, copy: Path, old_name: str = "old") -> Path:
        self.close()
        self.vfs.rename(SOURCE, SOURCE.with_name(old_name))
        self.copy(SOURCE.name, copy)
        self.start()
        return SOURCE.with_name(old_name)

    def history(self, source: Path) -> History:
        return inspect(
            source, vfs=self.vfs, provider=provider_of(self.vfs, source), archive=ARCHIVE
        )

    def recover(self, source: Path, point: int | Point, key_file: Path | None = None) -> State:
        restore(
            source,
            TARGET,
            point if isinstance(point, Point) else Point(timestamp_ms=point),
            vfs=self.vfs,
            provider=FileKeyProvider(key_file or source / "storage.key", vfs=self.vfs),
            target_provider=lambda path: provider_of(self.vfs, path),
            options=RestoreOptions(now_ms=next(self.clock), archive=ARCHIVE, force=True),
        )
        return state_of(self.vfs, TARGET)

    def assert_recovers(self, source: Path, times: list[int], key_file: Path | None = None) -> None:
        for time_ms in times:
            assert self.recover(source, time_ms, key_file) == self.held[time_ms], f"{time_ms} ms"


def put(vfs: MemoryVfs, files: dict[Path, bytes], source: Path, target: Path) -> None:
    for path, content in files.items():
        copy = target / path.relative_to(source)
        vfs.make_directory(copy.parent)
        if not vfs.exists(copy):
            vfs.create(copy).close()
            vfs.overwrite(copy, content)


def mix(node: Node) -> None:
    """Put all files into one directory, as releases that set nothing aside have left them."""
    aside, current = node.engine.archive_set_aside, ARCHIVE / node.engine.directory.timeline.hex()
    assert aside is not None
    put(node.vfs, files_below(node.vfs, current), current, aside)
    node.vfs.rename(current, SOURCE.with_name("unmixed"))
    node.vfs.rename(aside, current)


@pytest.mark.parametrize("kept", [4, 6], ids=["after a snapshot", "within a segment"])
@pytest.mark.parametrize("width", [1, 2], ids=["same file names", "other file names"])
def test_each_time_is_recovered_from_the_history_of_that_time(kept: int, width: int) -> None:
    node = Node()
    common = node.write(b"kept", kept)
    copy = node.copy("copy")
    abandoned = node.write(b"abandoned", 14)
    late_copy = node.copy("late")
    old = node.go_back(copy)
    assert node.engine.archive_set_aside is not None
    wanted = node.write(b"wanted", 18, width=width)
    node.close()
    for source in (SOURCE, copy, late_copy, old):
        node.assert_recovers(source, [common[0], common[-1], abandoned[3], wanted[0], wanted[9]])
        assert not node.history(source).problems
    node.assert_recovers(SOURCE, wanted[-1:])
    node.assert_recovers(old, abandoned[-1:])
    entry = Point(sequence=kept + 4)
    assert node.recover(copy, entry) == {b"kept": b"%d" % kept, b"wanted": b"4"}
    assert node.recover(old, entry) == {b"kept": b"%d" % kept, b"abandoned": b"4"}
    with pytest.raises(RestorePointError, match="last entries before are missing"):
        node.recover(SOURCE, abandoned[-1])


def test_snapshots_of_an_abandoned_history_are_no_base() -> None:
    """By default the archive gets snapshots long before it gets a segment."""
    node = Node(keep=128)
    node.write(b"kept", 4)
    copy = node.copy("copy")
    node.write(b"abandoned", 24)
    node.go_back(copy)
    wanted = node.write(b"wanted", 13)
    node.close()
    node.assert_recovers(SOURCE, wanted)
    assert node.history(SOURCE).last_index == 17


def test_a_time_after_going_back_never_gives_the_abandoned_writes() -> None:
    node = Node()
    node.write(b"kept", 4)
    copy = node.copy("copy")
    node.write(b"abandoned", 12)
    old = node.go_back(copy)
    (wanted,) = node.write(b"wanted", 1)
    node.close()
    for source in (copy, old):
        with pytest.raises(
            RestorePointError, match="Z, and its later entries are missing"
        ) as caught:
            node.recover(source, wanted)
        last = Point(sequence=node.history(source).last_index)
        assert f"{last} restores all" in str(caught.value)
        assert node.recover(source, last)[b"kept"] == b"4"


def test_a_directory_may_return_to_the_history_that_it_had_abandoned() -> None:
    node = Node()
    node.write(b"kept", 4)
    copy = node.copy("copy")
    first = node.write(b"first", 28)
    old = node.go_back(copy)
    second = node.write(b"second", 12)
    node.go_back(old, "tried")
    assert node.engine.archive_set_aside is not None
    third = node.write(b"third", 12)
    node.close()
    node.assert_recovers(SOURCE, [first[2], first[-1], second[2], third[2], third[-1]])


def test_a_start_with_an_empty_log_does_not_end_a_lineage() -> None:
    """Its first segment names no predecessor, and the snapshot before it is not archived yet."""
    node = Node(keep=0)
    early_copy = node.copy("early")
    common = node.write(b"kept", 4)
    node.close()
    copy = node.copy("copy")
    node.start()
    first = node.write(b"first", 8)
    old = node.go_back(early_copy)
    second = node.write(b"second", 4)
    node.go_back(copy, "tried")
    third = node.write(b"third", 8)
    node.close()
    for source in (SOURCE, early_copy, copy, old):
        node.assert_recovers(source, [common[1], first[1], second[1], third[1]])
    for source in (SOURCE, old):
        assert node.recover(source, Point(sequence=2)) == {b"kept": b"2"}


def test_the_old_directory_recovers_abandoned_writes_that_were_never_archived() -> None:
    node = Node()
    node.write(b"kept", 4)
    copy = node.copy("copy")
    abandoned = node.write(b"abandoned", 3)
    old = node.go_back(copy)
    assert node.engine.archive_set_aside is None
    wanted = node.write(b"wanted", 16)
    node.close()
    node.assert_recovers(old, [*abandoned, wanted[2]])


def test_a_restart_or_a_copy_that_lost_nothing_continues_the_archive() -> None:
    node = Node()
    node.write(b"kept", 13)
    node.go_back(node.copy("copy"))
    assert node.engine.archive_set_aside is None
    node.write(b"kept", 9)
    node.engine.abandon()
    node.start()
    assert node.engine.archive_set_aside is None


def test_pruning_never_takes_an_abandoned_snapshot_as_its_base() -> None:
    node = Node()
    node.write(b"kept", 4)
    copy = node.copy("copy")
    node.write(b"abandoned", 12)
    node.archive_age_ms = 200
    node.go_back(copy)
    wanted = node.write(b"wanted", 20)
    node.close()
    node.assert_recovers(SOURCE, wanted)


def test_an_archive_that_is_already_mixed_is_reported_and_gives_one_history() -> None:
    node = Node()
    node.write(b"kept", 6)
    copy = node.copy("copy")
    abandoned = node.write(b"abandoned", 16)
    node.go_back(copy)
    wanted = node.write(b"wanted", 18, width=3)
    node.close()
    mix(node)
    for _ in ("as it was left", "set aside by a start"):
        for source in (SOURCE, copy):
            (problem,) = node.history(source).problems
            assert "mixes two histories" in problem
            node.assert_recovers(source, wanted[:10])
            with pytest.raises(RestorePointError, match="mixes two histories"):
                node.recover(source, abandoned[5])
        node.start()
        node.close()
    assert node.engine.archive_set_aside is None
    assert all(".until-" in name for name in node.vfs.list_subdirectories(ARCHIVE))


@pytest.mark.parametrize("crashes", [True, False], ids=["power cut", "failed call"])
def test_a_start_that_is_interrupted_sets_the_archive_aside_later(*, crashes: bool) -> None:
    # The last calls of a start are those on the archive.
    for calls_left in range(4):
        node = Node()
        node.write(b"kept", 4)
        copy = node.copy("copy")
        node.write(b"abandoned", 12)
        node.close()
        node.vfs.rename(SOURCE, SOURCE.with_name("old"))
        node.copy(SOURCE.name, copy)
        node.vfs.sync_directory(SOURCE.parent)
        calls = start_calls(node)
        arm = node.vfs.crash_at if crashes else node.vfs.fail_at
        arm(node.vfs.call_count + calls - calls_left)
        try:
            node.start()
        except (SimulatedCrash, StorageError):
            node.vfs.kill()
            node.start()
        wanted = node.write(b"wanted", 12)
        node.close()
        node.assert_recovers(copy, wanted[:5])
        assert len(node.vfs.list_subdirectories(ARCHIVE)) == 2


def start_calls(node: Node) -> int:
    trial = Node()
    trial.vfs = deepcopy(node.vfs)
    trial.start()
    return trial.vfs.call_count - node.vfs.call_count


def test_the_epilogue_sees_the_entries_of_abandoned_histories() -> None:
    """Fencing tokens must stay above those that any history gave out."""
    node = Node()
    node.write(b"kept", 4)
    copy = node.copy("copy")
    abandoned = node.write(b"abandoned", 12)
    node.go_back(copy)
    wanted = node.write(b"wanted", 2)
    node.close()
    times = [batch.timestamp_ms for batch in node.history(SOURCE).batches_after(5)]
    assert times[:3] == [wanted[1], *abandoned[:2]]


@pytest.mark.parametrize("change", ["rotate", "move", "replace", "replace outside"])
def test_an_older_copy_recovers_the_writes_under_a_new_key(change: str) -> None:
    node = Node()
    vfs = node.vfs
    before = node.write(b"before", 6)
    node.close()
    old, moved = provider_of(vfs, SOURCE), FileKeyProvider(NEW_KEY, vfs=vfs)
    if change == "replace outside":
        rewrap_keys(SOURCE, vfs=vfs, old=old, new=moved, now_ms=1)
        vfs.unlink(old.path)
        old, node.key_file = moved, NEW_KEY
    copy = node.copy("copy")
    if change == "rotate":
        rotate_keys(SOURCE, vfs=vfs, provider=old, now_ms=1, archive=ARCHIVE)
    elif change == "move":
        rewrap_keys(SOURCE, vfs=vfs, old=old, new=moved, now_ms=1)
        node.key_file = NEW_KEY
    else:
        rewrap_keys(
            SOURCE, vfs=vfs, old=old, new=FileKeyProvider(old.path, vfs=vfs).next_key(), now_ms=1
        )
    node.start()
    after = node.write(b"after", 12)
    node.close()
    node.assert_recovers(copy, [before[0], before[-1], after[0], after[4]], node.key_file)
    if change in {"move", "replace"}:
        with pytest.raises(RestorePointError, match="wrapping key that the server used last"):
            node.recover(copy, after[4])
        assert b"after" not in node.recover(copy, Point(sequence=6))
        assert node.history(copy).segments[-1].last_index == 6
    with pytest.raises(KeyringError):
        node.recover(copy, before[0], TARGET / "storage.key")


def test_an_archive_that_is_mounted_after_the_start_is_compared_then() -> None:
    node, away = Node(), SOURCE.with_name("unmounted")
    node.write(b"kept", 4)
    copy = node.copy("copy")
    abandoned = node.write(b"abandoned", 12)
    node.vfs.rename(ARCHIVE, away)
    node.go_back(copy)
    if node.vfs.exists(ARCHIVE):
        node.vfs.remove_directory(ARCHIVE)
    node.vfs.rename(away, ARCHIVE)
    wanted = node.write(b"wanted", 12, width=2)
    assert node.engine.archive_set_aside is not None
    node.close()
    node.assert_recovers(copy, abandoned[:5] + wanted[:5])


def test_a_segment_that_was_archived_twice_leads_to_the_entries_before_it() -> None:
    node = Node(keep=0)
    early = node.write(b"early", 4)
    node.keep = 100
    node.close()
    node.start()
    kept = node.write(b"kept", 12)
    copy = node.copy("copy")
    node.keep = 0
    node.close()
    node.start()
    node.write(b"abandoned", 8)
    old = node.go_back(copy)
    node.write(b"wanted", 8)
    node.close()
    for source in (old, SOURCE):
        node.assert_recovers(source, [*early[::3], kept[0]])


def test_a_later_history_with_a_gap_does_not_hide_the_entries_of_a_time() -> None:
    node = Node(keep=0, snapshots=2)
    early_copy = node.copy("early")
    kept = node.write(b"kept", 12)
    node.close()
    copy = node.copy("copy")
    node.start()
    node.write(b"abandoned", 8)
    node.go_back(copy)
    node.write(b"wanted", 4)
    node.close()
    node.assert_recovers(early_copy, kept[1:3])


@pytest.mark.parametrize("pruned_until", [0, 12])
def test_a_log_that_began_anew_is_not_joined_to_an_abandoned_one(pruned_until: int) -> None:
    """A start writes the last entries of a live copy again, with their old times."""
    node = Node()
    empty = node.copy("empty")
    node.append([b"first"], 10)
    node.write(b"abandoned", 28)
    node.go_back(empty)
    node.append([b"first"], 10)
    node.close()
    node.start()
    wanted = node.write(b"wanted", 1)
    node.close()
    for path in files_below(node.vfs, ARCHIVE):
        if path.suffix == ".wal" and int(path.name.partition("-")[0]) <= pruned_until:
            node.vfs.unlink(path)
    node.assert_recovers(SOURCE, wanted)
    assert node.history(SOURCE).last_index == 2


def test_a_snapshot_of_another_history_with_the_same_index_is_no_base() -> None:
    node = Node(keep=0, snapshots=7)
    node.write(b"kept", 4)
    node.close()
    early_copy = node.copy("early")
    node.start()
    node.write(b"wanted", 8)
    node.close()
    copy = node.copy("copy")
    node.start()
    node.go_back(early_copy)
    node.write(b"abandoned", 8)
    tried = node.go_back(copy, "tried")
    later = node.write(b"later", 8)
    node.close()
    for source in (tried, early_copy, copy, SOURCE):
        node.assert_recovers(source, later[:2])
