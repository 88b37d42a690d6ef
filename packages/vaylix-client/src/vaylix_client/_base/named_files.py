"""Opens files by their names. A name that ends in `.gz` means gzip."""

from __future__ import annotations

import errno
import gzip
import os
import re
import tempfile
import zlib
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, Literal, cast

from vaylix_client._base.platform import sync_file, sync_name
from vaylix_client.errors import ConfigurationError, unusable_file

if TYPE_CHECKING:
    from collections.abc import Iterator


GZIP_ERRORS: Final = (gzip.BadGzipFile, EOFError, zlib.error)
_LINKS_MAX: Final = 40


@contextmanager
def open_named(path: Path, mode: Literal["rb", "wb"]) -> Iterator[BinaryIO]:
    """Yield the content of a file; see `replacing` for writing. Raise `OSError`, `GZIP_ERRORS`."""
    is_packed = path.name.lower().endswith(".gz")
    with (
        replacing(path) if mode == "wb" else path.open("rb") as file,
        gzip.GzipFile("", mode, 6, file) if is_packed else nullcontext(file) as content,
    ):
        yield cast("BinaryIO", content)


def bad_gzip(name: str, error: Exception) -> ConfigurationError:
    """Return the error for one of `GZIP_ERRORS`."""
    why = f"{name} is no gzip file, or is damaged or incomplete ({error})"
    return unusable_file(why, "rename a plain one without .gz, or else use another copy")


def without_marks(text: str) -> str:
    """Remove the byte order marks that begin a line, as they do where files were joined."""
    return re.sub("(?m)^\ufeff+", "", text) if "\ufeff" in text else text


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Yield a file that only its owner can read. It gets the name once it is whole and durable.

    A device, a pipe, or a descriptor such as /dev/stdout is written directly. Raise `OSError`.
    """
    if (inherited := _descriptor_of(path)) is not None:
        with open(inherited, "wb", closefd=False) as file:
            yield file
        return
    if path.exists() and not path.is_file():
        with path.open("wb") as file:
            yield file
        return
    path = Path(os.path.realpath(path))
    descriptor, partial = tempfile.mkstemp(".partial", ".vaylix-export-", path.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            sync_file(descriptor)
        Path(partial).replace(path)
    finally:
        Path(partial).unlink(missing_ok=True)
    sync_name(path)


def _descriptor_of(path: Path) -> int | None:
    """Return the file descriptor that a path names, also through symbolic links."""
    for _ in range(_LINKS_MAX):
        if os.path.realpath(path.parent) == os.path.realpath("/dev/fd") and path.name.isdecimal():
            # Any other descriptor belongs to this program, such as its connection.
            if not (path.exists() and os.get_inheritable(int(path.name))):
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            return int(path.name)
        if not path.is_symlink():
            break
        path = path.parent / path.readlink()
    return None
