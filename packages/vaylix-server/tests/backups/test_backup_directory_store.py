"""The built-in backup store."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import pytest

from vaylix_server.app.plugins import load_plugins
from vaylix_server.errors import SettingsError
from vaylix_server.testing import BACKUP_STORE_CHECKS

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from vaylix_server.interfaces import BackupStore


def open_store(url: str) -> BackupStore:
    return load_plugins(installed=list).backup_store(url)


@pytest.mark.parametrize("check", BACKUP_STORE_CHECKS)
def test_a_directory_keeps_the_rules(check: Callable[[BackupStore], None], tmp_path: Path) -> None:
    check(open_store(str(tmp_path)))


def test_nothing_is_written_while_the_directory_is_not_mounted(tmp_path, monkeypatch) -> None:
    mounts, store = {tmp_path.parent, tmp_path}, open_store(str(tmp_path))
    monkeypatch.setattr(os.path, "ismount", lambda path: tmp_path / path in mounts)
    store.put("first", [b"x"])
    mounts.remove(tmp_path)
    with pytest.raises(OSError, match="not mounted"):
        store.put("second", [b"x"])
    mounts.add(tmp_path)
    store.put("third", [b"x"])
    assert sorted(file.name for file in store.list("")) == ["first", "third"]


def test_a_missing_directory_is_never_created(tmp_path: Path) -> None:
    store = open_store(str(tmp_path / "store"))
    for call in (lambda: store.put("file", [b"x"]), lambda: [*store.list("")]):
        with pytest.raises(OSError, match="store does not exist; mount its volume"):
            call()
    assert not [*tmp_path.iterdir()]


def test_a_file_url_names_a_directory(tmp_path: Path) -> None:
    (tmp_path / "a b").mkdir()
    open_store((tmp_path / "a b").as_uri()).put("file", [b"x"])
    assert (tmp_path / "a b" / "file").read_bytes() == b"x"


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("file://host/path", "three slashes"),
        ("ftp://a:secret@b", "ftp://"),
        ("s3:/bucket/prefix", "SCHEME://"),
        ("host:/export", "SCHEME://"),
    ],
)
def test_an_unusable_url_is_refused(url: str, expected: str) -> None:
    with pytest.raises(SettingsError, match=expected) as caught:
        open_store(url)
    assert "secret" not in str(caught.value)


def test_only_old_unfinished_uploads_are_removed(tmp_path: Path) -> None:
    (staging := tmp_path / ".uploads").mkdir()
    old, recent, foreign = (staging / name for name in ("a" * 32 + ".tmp", "b" * 32 + ".tmp", "x"))
    for path in (old, recent, foreign):
        path.touch()
    for path in (old, foreign):
        os.utime(path, (0, 0))
    open_store(str(tmp_path)).put("file", [b"x"])
    assert set(staging.iterdir()) == {recent, foreign}


def test_a_listing_skips_none_of_the_files_that_are_added_meanwhile(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("vaylix_server.builtin.backup_directory._LISTED_FILES", 2)
    # Long names, so that the C library needs several calls to read the folder.
    paths = [tmp_path / f"{number:0200}" for number in range(600)]
    for path in paths[:400]:
        path.touch()
    listing = open_store(str(tmp_path)).list("")
    listed = [next(listing), next(listing)]
    for path in paths[400:]:
        path.touch()
    numbers = sorted(int(file.name) for file in (*listed, *listing))
    assert numbers == list(range(max(400, len(numbers))))
