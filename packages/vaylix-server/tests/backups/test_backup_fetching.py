"""Retries and concurrent reads of a backup store."""

from __future__ import annotations

import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from vaylix_server.backups.continuous.files import DamagedFileError, StoreError
from vaylix_server.backups.continuous.names import BackupKey, FileName
from vaylix_server.backups.continuous.recovery import fetching
from vaylix_server.backups.continuous.recovery.fetching import RetryingFiles, concurrently
from vaylix_server.interfaces import PermanentStoreError

FILE = FileName("database", "chain", 1, 1, 1, 1, is_base=True)


class Store:
    """Each call follows the next script, and raises the errors in it. Pauses take no real time."""

    def __init__(self, *scripts) -> None:
        self.scripts, self.seconds, self.notes = list(scripts), 0, []
        self.files = RetryingFiles(self, BackupKey(bytes(32)), self.notes.append)

    def get(self, _name):
        for item in self.scripts.pop(0):
            if isinstance(item, Exception):
                raise item
            yield item

    list = get

    def wait(self, seconds) -> None:
        self.seconds += seconds


@pytest.fixture
def store(monkeypatch) -> Store:
    store = Store()
    monkeypatch.setattr(fetching, "time", SimpleNamespace(monotonic=lambda: 1 + store.seconds))
    monkeypatch.setattr(store.files._closed, "wait", store.wait)
    return store


def test_a_download_resumes_and_each_outage_has_its_own_time_limit(store) -> None:
    content = bytes(range(8))
    store.scripts = [[content[:size], OSError("503")] for size in range(8) for _ in range(25)]
    store.scripts.append([content[:3], content[3:]])
    assert b"".join(store.files.download(FILE)) == content
    assert store.seconds > 300
    assert store.notes[0].endswith("503; retrying for up to 300 s")
    assert len(store.notes) <= 1 + store.seconds / 15


@pytest.mark.parametrize(
    ("script", "seconds"),
    [
        ([OSError()], 300),
        (["a name", ConnectionRefusedError()], 300),
        ([ConnectionRefusedError()], 15),
        ([PermissionError()], 0),
        ([PermanentStoreError()], 0),
    ],
)
def test_the_kind_of_a_failure_decides_for_how_long_it_is_retried(store, script, seconds) -> None:
    store.scripts = [script] * 100
    with pytest.raises(StoreError):
        list(store.files.list())
    assert seconds <= store.seconds <= seconds + min(seconds, 10)


def test_a_missing_file_and_a_command_that_has_ended_cause_no_retry(store) -> None:
    store.scripts = [[FileNotFoundError()], [OSError()]]
    with pytest.raises(DamagedFileError):
        list(store.files.download(FILE))
    store.files.close()
    with pytest.raises(StoreError):
        list(store.files.download(FILE))


def test_32_files_are_read_at_once_and_yielded_in_order() -> None:
    barrier = threading.Barrier(32, timeout=60)
    read = concurrently(lambda file, _: (barrier.wait(), file)[1], ((n, 1) for n in range(64)))
    assert [outcome.result() for _, _, outcome in read] == list(range(64))


@pytest.mark.parametrize(("size", "ahead"), [(1, 256), (8 << 20, 8), (1 << 30, 1)])
def test_the_files_that_are_read_ahead_are_bounded(size, ahead) -> None:
    begun = []
    files = ((number, size) for number in range(300))
    for number, _, outcome in concurrently(lambda file, _: begun.append(file), files):
        outcome.result()
        assert len(begun) <= number + ahead
    assert len(begun) == 300


HANGING_READ = """
import signal, threading
from vaylix_server.backups.continuous.recovery.fetching import concurrently
from vaylix_server.cli import command, entry

def read(*_):
    begun.set()
    while not threading._SHUTTING_DOWN:
        never.wait(0.01)
    while not never.wait(0.05):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

def tool():
    for _ in concurrently(read, [(0, 1)]):
        begun.wait()
        signal.raise_signal(signal.SIGINT)

begun, never, command.main = threading.Event(), threading.Event(), tool
signal.signal(signal.SIGINT, signal.default_int_handler)
entry.main()
"""


@pytest.mark.medium
def test_a_second_interrupt_does_not_wait_for_a_read_that_hangs() -> None:
    done = subprocess.run([sys.executable, "-c", HANGING_READ], timeout=60, check=False)
    assert done.returncode == 130


def test_a_listing_reads_two_pages_ahead(store) -> None:
    page, listed, is_ahead = fetching.AHEAD_NAMES, [], threading.Event()

    def names():
        for number in range(4 * page + 1):
            listed.append(number)
            if len(listed) == 3 * page:
                is_ahead.set()
            yield number

    store.scripts = [names()]
    listing = store.files.list()
    assert next(listing) == 0
    assert is_ahead.wait(60)
    assert len(listed) == 3 * page
    assert list(listing) == list(range(1, 4 * page + 1))
