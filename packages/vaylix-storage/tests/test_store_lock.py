"""Waiting for the directory of a store, and its release."""

import gc
import subprocess
import sys
import time

import pytest

from vaylix_storage import RealVfs, Store, StoreDict
from vaylix_storage.errors import DirectoryLockedError

each_form = pytest.mark.parametrize("form", [Store, StoreDict])
COUNT_TO_TEN = """
import sys, vaylix_storage
for _ in range(10):
    with vaylix_storage.StoreDict.open(sys.argv[1], json=True, lock_timeout_ms=60_000) as data:
        data["n"] = data.get("n", 0) + 1
"""


@each_form
def test_a_dropped_store_releases_its_directory_and_warns(tmp_path, form):
    with pytest.warns(ResourceWarning, match="unclosed store"):
        form.open(tmp_path).set(b"k", b"v")
    with form.open(tmp_path) as store:
        assert store.get(b"k") == b"v"


def test_an_owner_in_a_reference_cycle_can_write_in_its_finalizer(tmp_path):
    class Owner:
        def __init__(self, store):
            self.store, self.cycle = store, self

        def __del__(self):
            with self.store:
                self.store.set(b"k", b"v")

    Owner(Store.open(tmp_path))
    gc.collect()
    with Store.open(tmp_path) as store:
        assert store.get(b"k") == b"v"


def test_a_store_in_a_reference_cycle_is_released(tmp_path):
    cycle = [Store.open(tmp_path)]
    cycle.append(cycle)
    with pytest.warns(ResourceWarning, match="unclosed store"):  # noqa: PT031
        del cycle
        gc.collect()
    Store.open(tmp_path).close()


def test_an_iterator_keeps_its_store_open(tmp_path):
    store = Store.open(tmp_path)
    store.set(b"k", b"v")
    keys = store.scan()
    del store
    assert next(keys) == b"k"
    with pytest.warns(ResourceWarning):
        del keys


@each_form
def test_open_waits_until_the_directory_is_free(tmp_path, form, monkeypatch):
    holder = form.open(tmp_path)
    holder.set(b"k", b"v")
    monkeypatch.setattr(time, "sleep", lambda _: holder.close())
    with form.open(tmp_path, lock_timeout_ms=60_000) as store:
        assert store.get(b"k") == b"v"


@pytest.mark.parametrize(
    ("timeout_ms", "error"),
    [(0, DirectoryLockedError), (20, DirectoryLockedError), (-1, ValueError), (0.5, TypeError)],
)
def test_errors_name_the_timeout(tmp_path, timeout_ms, error):
    with Store.open(tmp_path), pytest.raises(error, match="lock_timeout_ms"):
        Store.open(tmp_path, lock_timeout_ms=timeout_ms)


@pytest.mark.parametrize("checks_before", [0, 1])
def test_a_directory_that_another_process_creates_meanwhile_is_opened(tmp_path, checks_before):
    checks = []

    class Overtaken(RealVfs):
        def exists(self, path):
            found = super().exists(path)
            if path.name == "node.json":
                if len(checks) == checks_before:
                    with Store.open(tmp_path) as other:
                        other.set(b"k", b"v")
                checks.append(path)
            return found

    with Store.open(tmp_path, vfs=Overtaken()) as store:
        assert store.get(b"k") == b"v"


@pytest.mark.medium
def test_short_lived_processes_queue_for_the_store(tmp_path):
    command = [sys.executable, "-c", COUNT_TO_TEN, tmp_path / "new"]
    processes = [subprocess.Popen(command) for _ in range(3)]
    assert [process.wait() for process in processes] == [0, 0, 0]
    with Store.open(tmp_path / "new") as store:
        assert store.get(b"n") == b"30"
