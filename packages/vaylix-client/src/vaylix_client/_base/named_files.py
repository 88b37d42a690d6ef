"""The files of exports, imports and dumps. A name that ends in `.gz` means gzip."""

from __future__ import annotations

import gzip
import re
import zlib
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, BinaryIO, Final, Literal, cast

from vaylix_client._base.output_file import replacing
from vaylix_client.errors import ConfigurationError, unusable_file

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


GZIP_ERRORS: Final = (gzip.BadGzipFile, EOFError, zlib.error)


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
