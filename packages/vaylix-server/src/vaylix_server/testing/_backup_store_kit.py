"""Conformance checks for authors of backup stores.

    @pytest.mark.parametrize("check", BACKUP_STORE_CHECKS)
    def test_my_store(check: Callable[[BackupStore], None]) -> None:
        check(MY_SCHEME.open(empty_url()))

Each check needs an empty store, and raises AssertionError naming the violated rule.
"""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_server.interfaces import BackupStore


_MIB: Final = 1024 * 1024
# More than two of the smallest parts of a multipart upload to S3.
_LARGE_MIB: Final = 11


class _SourceError(Exception):
    pass


def _names(store: BackupStore, prefix: str = "") -> list[str]:
    return sorted(file.name for file in store.list(prefix))


def check_returns_what_was_put(store: BackupStore) -> None:
    """Put small and large files, replace one, and read them back."""
    large = [random.Random(number).randbytes(_MIB) for number in range(_LARGE_MIB)]  # noqa: S311
    for chunks in ([], [b"a", b"", b"bc"], large, [b"replaced"]):
        store.put("a/b/file", iter(chunks))
        content = b"".join(chunks)
        assert b"".join(store.get("a/b/file")) == content, "get differs from put"
        assert [file.size_bytes for file in store.list("")] == [len(content)], "a size is wrong"


def check_shows_no_partial_file(store: BackupStore) -> None:
    """Require that a file is invisible during its upload, and after a failure of its source."""

    def failing(mebibytes: int) -> Iterator[bytes]:
        yield from [bytes(_MIB)] * mebibytes
        assert _names(store) == [], "an unfinished file is listed"
        raise _SourceError

    for mebibytes in (1, _LARGE_MIB):
        with suppress(_SourceError):
            store.put("a/file", failing(mebibytes))
            raise AssertionError("put hides the exception of its source")
        assert _names(store) == [], "a failed upload is listed"


def check_lists_folders(store: BackupStore) -> None:
    """Require whole names, every level below a folder, and times in the order of the uploads."""
    assert _names(store) == _names(store, "a/") == [], "an empty store lists files"
    names = ["a/b/c", "a/d", "ab/e", "f"]
    for name in names:
        store.put(name, [b"x"])
    assert _names(store) == names, "the listing differs from what was put"
    assert _names(store, "a/") == names[:2], "the listing of a folder is wrong"
    times = [file.modified_ms for file in sorted(store.list(""), key=lambda file: file.name)]
    assert times == sorted(times), "a later file has an earlier time"
    assert 10**12 < times[0] < 10**13, "modified_ms is no Unix time in ms"


def check_deletes_one_file(store: BackupStore) -> None:
    """Delete a file twice, and require FileNotFoundError for it."""
    for name in ("a/file", "a/file2"):
        store.put(name, [b"x"])
    store.delete("a/file")
    store.delete("a/file")
    assert _names(store) == ["a/file2"], "delete removes other than the named file"
    if (has_file := getattr(store, "has_file", None)) is not None:
        assert has_file("a/file2"), "has_file misses a file"
        assert not has_file("a/file"), "has_file finds a deleted file"
    with suppress(FileNotFoundError):
        list(store.get("a/file"))
        raise AssertionError("get of an absent file raises no FileNotFoundError")


def check_serves_threads(store: BackupStore) -> None:
    """Put and get files from several threads at once."""
    names = [f"a/{number:02}" for number in range(16)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: store.put(name, [name.encode()]), names))
        read = list(pool.map(lambda name: b"".join(store.get(name)).decode(), names))
    assert read == names, "uploads were mixed"


BACKUP_STORE_CHECKS: Final[tuple[Callable[[BackupStore], None], ...]] = (
    check_returns_what_was_put,
    check_shows_no_partial_file,
    check_lists_folders,
    check_deletes_one_file,
    check_serves_threads,
)
