"""The SQLite example keeps the contract of a backend, and the checks find faulty variants of it."""

import sqlite3
from contextlib import closing
from functools import partial

import pytest

from vaylix_example.sqlite import sqlite_storage
from vaylix_example.sqlite.database import Database
from vaylix_example.sqlite.frames import Reader, Receiver
from vaylix_example.sqlite.log import Log
from vaylix_example.sqlite.snapshots import Snapshots
from vaylix_storage import SnapshotMeta
from vaylix_storage.errors import CorruptionError, FileSystemError, LogPoisonedError, StorageError
from vaylix_storage.testing import BACKEND_CHECKS, CLUSTER_BACKEND_CHECKS, BackendUnderTest
from vaylix_storage.testing.backend_kit import make_batch

pytestmark = pytest.mark.medium


def backend(path):
    return BackendUnderTest(open=partial(sqlite_storage, path), is_durable=True)


@pytest.mark.parametrize("check", BACKEND_CHECKS)
def test_the_example_keeps_the_rules(check, tmp_path):
    check(backend(tmp_path))


@pytest.mark.parametrize("check", CLUSTER_BACKEND_CHECKS)
def test_the_example_keeps_the_rules_of_a_cluster(check, tmp_path):
    check(backend(tmp_path / "member"), backend(tmp_path / "peer"))


def forgets(lost, put=Database.put):
    return Database, "put", lambda self, name, value: name == lost or put(self, name, value)


def ignores(bound, read=Log.read):
    return Log, "read", lambda self, index, **bounds: read(self, index, **bounds | {bound: None})


def skips_empty(log, batches, hard_state=None, append=Log.append):
    if batches:
        append(log, batches, hard_state)


def keeps_last_term(log, index, truncate=Log.truncate_after):
    term = log._last_term
    truncate(log, index)
    log._last_term = term


def retains_nothing(reader, *arguments, initialize=Reader.__init__):
    initialize(reader, *arguments)
    reader.close()


FAULTS = {
    "forgets its vote": ("vote", forgets("hard_state")),
    "drops a vote without entries": ("vote", (Log, "append", skips_empty)),
    "never truncates": ("truncates", (Log, "truncate_after", lambda *_: None)),
    "keeps a truncated term": ("truncates", (Log, "truncate_after", keeps_last_term)),
    "has a stale durable index": ("truncates", (Log, "durable_index", 0)),
    "ignores last_index": ("bounds", ignores("last_index")),
    "ignores bytes_max": ("bounds", ignores("bytes_max")),
    "prunes unannounced": ("prunes", (Snapshots, "removes_before", 0)),
    "deletes an open snapshot": ("readable", (Reader, "__init__", retains_nothing)),
    "forgets an installed snapshot": ("installs", forgets("snapshot")),
    "never resets": ("installs", (Log, "reset", Log.remove_through)),
    "keeps conflicting entries": ("installs", (Log, "has", lambda log, i, _: i <= log.last_index)),
    "installs an older snapshot": ("installs", (Snapshots, "_refuse_older", lambda *_: None)),
    "accepts half a snapshot": ("installs", (Receiver, "info", True)),
}


@pytest.mark.parametrize(("rule", "fault"), FAULTS.values(), ids=FAULTS)
def test_the_cluster_checks_find_a_backend_that(rule, fault, tmp_path, monkeypatch):
    monkeypatch.setattr(*fault)
    (check,) = (check for check in CLUSTER_BACKEND_CHECKS if rule in check.__name__)
    with pytest.raises((AssertionError, StorageError)):
        check(backend(tmp_path / "member"), backend(tmp_path / "peer"))


def test_the_example_is_opened_once_at_a_time(tmp_path):
    with closing(sqlite_storage(tmp_path)), pytest.raises(FileSystemError, match="locked"):
        sqlite_storage(tmp_path)


def test_the_example_writes_nothing_after_a_full_disk(tmp_path):
    with closing(sqlite_storage(tmp_path)) as storage:
        storage.log.append([make_batch(1)])
        storage.log._database.execute("PRAGMA max_page_count = 1")
        with pytest.raises(FileSystemError, match="full"):
            storage.log.append([make_batch(2), make_batch(3, payload=bytes(100_000))])
        with pytest.raises(LogPoisonedError):
            storage.log.append([make_batch(2)])
    with closing(sqlite_storage(tmp_path)) as storage:
        assert list(storage.log.read(1)) == [make_batch(1)]


def test_the_example_keeps_one_snapshot_and_detects_damage(tmp_path):
    with closing(sqlite_storage(tmp_path)) as storage:
        for index in (1, 2):
            storage.log.append([make_batch(index, payload=b"intact")])
            sink = storage.snapshots.create(SnapshotMeta(index, 1, 1, 1))
            sink.add(b"intact", 1)
            sink.finish()
            storage.snapshots.commit(1)
    path = tmp_path / "vaylix.db"
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT count(DISTINCT snapshot) FROM frames").fetchall() == [(1,)]
    path.write_bytes(path.read_bytes().replace(b"intact", b"broken"))
    with closing(sqlite_storage(tmp_path)) as storage:
        for content in (storage.log.read(2), storage.snapshots.open_current().chunks()):
            with pytest.raises(CorruptionError):
                list(content)
        with pytest.raises(CorruptionError, match="no snapshot of"):
            storage.group_snapshots.receive().add((2**26 + 1).to_bytes(8, "little"))
