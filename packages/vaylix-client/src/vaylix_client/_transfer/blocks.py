"""The bytes of a file or pipe, unpacked, for two readings.

Nothing is stored unpacked: a file is read again, and a pipe is copied as its bytes arrive. So a
refusal of the first block costs no more than that block.
"""

from __future__ import annotations

import io
import tempfile
from contextlib import contextmanager
from typing import TYPE_CHECKING, BinaryIO, Final, cast

from vaylix_client._base.compressed_files import unpacked_blocks
from vaylix_client._base.os_errors import describe_os_error
from vaylix_client.errors import unusable_file

if TYPE_CHECKING:
    from collections.abc import Iterator

    from _typeshed import WriteableBuffer


BLOCK_BYTES: Final = 65_536
TEMPORARY_REMEDY: Final = "free some space, or set TMPDIR to another directory"


class Blocks:
    """Reads from the present position of a file. Raises `ConfigurationError` and `OSError`."""

    def __init__(self, file: BinaryIO, name: str) -> None:
        self._file = file
        self._name = name
        self._start = file.tell() if file.seekable() else 0
        self._copy: BinaryIO | None = None
        if not file.seekable():
            with self._copying():
                # Private and without a name. Unbuffered, so that closing it cannot fail.
                self._copy = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - see `close`

    def read(self) -> Iterator[bytes]:
        """Yield the content, in blocks of `BLOCK_BYTES` but for the last."""
        return unpacked_blocks(as_stream(self._copied_blocks()), self._name, BLOCK_BYTES)

    def read_again(self) -> Iterator[bytes]:
        """Yield the content once more, after `read` has reached its end."""
        file = self._copy or self._file
        file.seek(self._start)
        return unpacked_blocks(file, self._name, BLOCK_BYTES)

    def close(self) -> None:
        """Remove the copy of a pipe. `read` can go on, but `read_again` is no longer possible."""
        if self._copy is not None:
            self._copy.close()
            self._copy = None

    def _copied_blocks(self) -> Iterator[bytes]:
        while block := self._file.read(BLOCK_BYTES):
            rest = block
            # An unbuffered file may take only a part.
            while rest and self._copy is not None:
                with self._copying():
                    rest = rest[self._copy.write(rest) :]
            yield block

    @contextmanager
    def _copying(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            why = f"a temporary copy of {self._name}: {describe_os_error(error)}"
            raise unusable_file(why, TEMPORARY_REMEDY) from error


def as_stream(blocks: Iterator[bytes]) -> BinaryIO:
    """Return a buffered stream of the blocks, which ends at an empty one."""
    return cast("BinaryIO", io.BufferedReader(_BlockStream(blocks), BLOCK_BYTES))


class _BlockStream(io.RawIOBase):
    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks = blocks
        self._block = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        if size := self._block.readinto(buffer):
            return size
        self._block = io.BytesIO(next(self._blocks, b""))
        return self._block.readinto(buffer)
