"""Programs that were written against an earlier release keep working, pure and compiled."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from vaylix_storage import (
    Batch,
    DataDirectory,
    Engine,
    FileKeyProvider,
    Keyring,
    Log,
    LogOptions,
    Manifest,
    SnapshotReader,
    SnapshotWriter,
    Store,
    list_archive,
)
from vaylix_storage.offline.testing import Sample
from vaylix_storage.testing import MemoryVfs, counting_random_bytes, fixed_keyring
from vaylix_storage.testing.batch_list import (
    ARCHIVE,
    NOW_MS,
    OPTIONS,
    PATH,
    make_batch,
    meta_of,
    open_engine,
    state_of,
    take_snapshot,
)

BATCHES = [make_batch(index) for index in range(1, 21, 2)]
TIMELINE = b"t" * 16


class CountingLog(Log):
    appends = 0

    def append(self, batches, hard_state=None):
        self.appends += 1
        super().append(batches, hard_state)


class LogWithoutRoom(CountingLog):
    def __init__(self, chain, options, terms, hard_state, recovery, kept):
        super().__init__(chain, options, terms, hard_state, recovery, kept)


class LogWithRoom(CountingLog):
    def __init__(self, chain, options, terms, hard_state, recovery, kept, room):
        super().__init__(chain, options, terms, hard_state, recovery, kept, room=room)


class EngineWithoutArchiver(Engine):
    def __init__(self, directory, keyring, manifest, log, vfs, options, random_bytes):
        super().__init__(directory, keyring, manifest, log, vfs, options, random_bytes)


class EngineWithArchiver(Engine):
    def __init__(self, directory, keyring, manifest, log, vfs, options, random_bytes, archiver):
        super().__init__(
            directory, keyring, manifest, log, vfs, options, random_bytes, archiver=archiver
        )


def check_writes_and_archives(engine: Engine, vfs: MemoryVfs) -> None:
    for batch in BATCHES:
        engine.log.append([batch])
    take_snapshot(engine, BATCHES)
    assert engine.apply_retention(None, NOW_MS)
    engine.close()
    (timeline,) = list_archive(ARCHIVE, vfs=vfs)
    assert timeline.segments
    with closing(open_engine(vfs)) as reopened:
        assert state_of(reopened) == BATCHES


@pytest.mark.parametrize("subclass", [CountingLog, LogWithoutRoom, LogWithRoom])
def test_a_subclass_of_the_log_opens_as_itself(subclass: type[CountingLog]) -> None:
    options = LogOptions(timeline=TIMELINE, segment_bytes_max=2500)
    arguments = {"vfs": MemoryVfs(), "keyring": fixed_keyring(), "options": options}
    with closing(subclass.open(PATH, **arguments)) as log:
        assert type(log) is subclass
        for batch in BATCHES:
            log.append([batch])
        assert log.appends == len(BATCHES)
    with closing(subclass.open(PATH, **arguments)) as log:
        assert list(log.read(1)) == BATCHES


@pytest.mark.parametrize("subclass", [EngineWithoutArchiver, EngineWithArchiver])
def test_a_subclass_of_the_engine_opens_as_itself(subclass: type[Engine]) -> None:
    vfs = MemoryVfs()
    engine = subclass.open(PATH, vfs=vfs, options=OPTIONS, now_ms=NOW_MS)
    assert type(engine) is subclass
    check_writes_and_archives(engine, vfs)


def test_a_subclass_of_the_engine_keeps_the_archiver_that_it_passes_on() -> None:
    used = []

    class Watched:
        def __init__(self, archiver):
            self._archiver = archiver

        def __getattr__(self, name):
            used.append(name)
            return getattr(self._archiver, name)

    class Watching(Engine):
        def __init__(self, directory, keyring, manifest, log, vfs, options, random_bytes, archiver):
            parts = (directory, keyring, manifest, log, vfs, options, random_bytes)
            super().__init__(*parts, Watched(archiver))

    vfs = MemoryVfs()
    check_writes_and_archives(Watching.open(PATH, vfs=vfs, options=OPTIONS, now_ms=NOW_MS), vfs)
    assert used


def test_an_engine_that_is_assembled_without_an_archiver_archives() -> None:
    vfs = MemoryVfs()
    open_engine(vfs).close()
    directory = DataDirectory.open(PATH, vfs=vfs)
    provider = FileKeyProvider(PATH / "storage.key", vfs=vfs)
    keyring = directory.open_keyring(provider, created_at_ms=NOW_MS)
    options = LogOptions(timeline=directory.timeline, segment_bytes_max=2500)
    log = Log.open(directory.wal_path, vfs=vfs, keyring=keyring, options=options)
    manifest = Manifest(directory.timeline, ())
    engine = Engine(directory, keyring, manifest, log, vfs, OPTIONS, counting_random_bytes(9))
    check_writes_and_archives(engine, vfs)


def test_the_other_alternative_constructors_return_the_subclass(tmp_path: Path) -> None:
    def subclass(base: type) -> type:
        return type("Sub", (base,), {})

    vfs = MemoryVfs()
    directory = subclass(DataDirectory).open(PATH, vfs=vfs)
    access = {"vfs": vfs, "provider": FileKeyProvider(PATH / "storage.key", vfs=vfs)}
    created = subclass(Keyring).create(PATH / "keyring.bin", created_at_ms=1, **access)
    loaded = subclass(Keyring).load(PATH / "keyring.bin", **access)
    assert loaded.keys == created.keys
    batch = subclass(Batch).create(
        first_index=1, count=1, term=1, kind=BATCHES[0].kind, timestamp_ms=1, payload=b"x"
    )
    path = PATH / "1.snapshot"
    writer = subclass(SnapshotWriter).create(
        path, meta_of([batch]), vfs=vfs, keyring=created, timeline=TIMELINE
    )
    writer.begin_section("state")
    writer.add(b"content", 1)
    writer.finish()
    reader = subclass(SnapshotReader).open(path, vfs=vfs, keyring=loaded, timeline=TIMELINE)
    assert list(reader.chunks()) == [("state", b"content")]
    with subclass(Store).open(tmp_path / "data") as store:
        store.set(b"k", b"v")
        assert store.get(b"k") == b"v"
    instances = (directory, created, loaded, batch, writer, reader, store)
    assert [type(instance).__name__ for instance in instances] == ["Sub"] * len(instances)


def test_an_identity_without_a_checksum_is_accepted() -> None:
    sample = Sample()
    sample.fill(clean=True)
    contents = sample.contents()
    identity = json.loads(sample.memory.content(sample.path / "node.json"))
    del identity["checksum"]
    sample.memory.overwrite(sample.path / "node.json", json.dumps(identity).encode())
    with closing(sample.open()) as engine:
        assert engine.directory.identity.node_id == identity["node_id"]
        assert sample.keyspace(engine).list_all(NOW_MS, 10**9) == sorted(contents.items())
        sample.append(engine)
    assert sample.contents()[b"n"] == b"9"
