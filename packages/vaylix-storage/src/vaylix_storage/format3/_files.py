"""Reading files of the old directory, with its errors as errors of this package."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage._vfs import read_file
from vaylix_storage.errors import file_errors

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


def read_whole(path: Path, vfs: Vfs) -> bytes:
    """Return the content of a file."""
    with file_errors("cannot read", path):
        return read_file(vfs, path)
