"""A file that gets its name only when it is complete."""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from vaylix_client._base.platform import sync_file, sync_name

if TYPE_CHECKING:
    from collections.abc import Iterator


_LINKS_MAX: Final = 40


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
