"""A store can be brought back as it was at any of its entries."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest

from vaylix_storage import FileKeyProvider, RealVfs, Store
from vaylix_storage.errors import RestorePointError


def test_a_store_is_brought_back_to_a_point(tmp_path: Path) -> None:
    source = tmp_path / "data"
    points: dict[int, int] = {}
    with Store.open(source) as store:
        for number in range(1, 6):
            store.incr(b"n")
            points[store.sequence] = number
            if number == 3:
                store.snapshot()
    for index, (sequence, number) in enumerate(points.items()):
        target = tmp_path / f"restored {index}"
        assert Store.restore_to_point(source, target, sequence=sequence) == sequence
        with Store.open(target) as store:
            assert store.get(b"n") == b"%d" % number
            assert store.incr(b"n") == number + 1


def test_the_beginning_is_a_point_too_and_what_never_was_is_none(tmp_path: Path) -> None:
    source, target = tmp_path / "data", tmp_path / "restored"
    with Store.open(source) as store:
        store.set(b"k", b"v")
        last = store.sequence
    Store.restore_to_point(source, target, sequence=1)
    with Store.open(target) as store:
        assert store.get(b"k") is None
        store.set(b"k", b"other")
    with pytest.raises(RestorePointError):
        Store.restore_to_point(source, tmp_path / "never", sequence=last + 1)
    assert not (tmp_path / "never").exists()


@pytest.mark.parametrize("sequence", [0, 1])
def test_revisions_grow_past_those_of_a_clock_that_was_ahead(tmp_path: Path, sequence: int) -> None:
    source, target = tmp_path / "data", tmp_path / "restored"
    Store.open(source).close()
    with Store.open(source, now_ms=lambda: int(time.time() + 86_400) * 1000) as store:
        store.set(b"k", b"v")
        lost = store.read(b"k").revision
    assert Store.restore_to_point(source, target, sequence=sequence) == sequence
    with Store.open(target) as store:
        store.set(b"k", b"other")
        assert store.read(b"k").revision > lost


def test_a_time_after_the_last_write_fails_and_names_what_restores_all(tmp_path: Path) -> None:
    source, later_ms = tmp_path / "data", int(time.time() + 60) * 1000
    with Store.open(source) as store:
        store.set(b"k", b"v")
        last = store.sequence
    with pytest.raises(RestorePointError) as caught:
        Store.restore_to_point(source, tmp_path / "new", timestamp_ms=later_ms)
    assert list(tmp_path.iterdir()) == [source]
    name, number = re.findall(r"(\w+)=(\d+) restores all", caught.value.remedy)[0]
    assert Store.restore_to_point(source, tmp_path / "new", **{name: int(number)}) == last
    lenient = Store.restore_to_point(source, tmp_path / "all", timestamp_ms=later_ms, strict=False)
    assert lenient == last


def test_a_time_in_seconds_is_named_as_the_cause(tmp_path: Path) -> None:
    with Store.open(tmp_path / "data") as store:
        store.set(b"k", b"v")
    with pytest.raises(RestorePointError, match="looks like seconds"):
        Store.restore_to_point(tmp_path / "data", tmp_path / "new", timestamp_ms=int(time.time()))


@pytest.mark.parametrize(
    ("name", "is_inherited"), [("outside.key", True), ("data/key", False), ("other/sub/key", False)]
)
def test_a_restored_store_has_the_key_of_its_source_if_that_lies_outside(
    tmp_path: Path, name: str, *, is_inherited: bool
) -> None:
    source, target = tmp_path / "data", tmp_path / "restored"
    Store.open(tmp_path / "other").close()
    (tmp_path / "other/sub").mkdir()
    key = FileKeyProvider(tmp_path / name, vfs=RealVfs())
    with Store.open(source, key_provider=key) as store:
        store.set(b"k", b"v")
        last = store.sequence
    Store.restore_to_point(source, target, sequence=last, key_provider=key)
    assert (target / "storage.key").exists() != is_inherited
    with Store.open(target, key_provider=key if is_inherited else None) as store:
        assert store.get(b"k") == b"v"
