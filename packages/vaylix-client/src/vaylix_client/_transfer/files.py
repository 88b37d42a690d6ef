"""A file or the standard input as a source. It is checked whole before its first entry is used.

JSON lines are read twice instead of being kept, so memory does not grow with their number. Of
several entries with one key the last counts; a temporary database on disk finds the others.
"""

from __future__ import annotations

import io
import sqlite3
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from vaylix_client._base.compressed_files import GZIP_START, unpacked_blocks
from vaylix_client._base.os_errors import describe_os_error
from vaylix_client._transfer import formats
from vaylix_client._transfer.entries import Entry, FormatError, Source, largest_of
from vaylix_client.errors import invalid_file, unusable_file
from vaylix_protocol import FRAME_BYTES_MAX
from vaylix_protocol.text_files import TextFileError, decode_text, marked_encoding

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


_HEAD_BYTES: Final = 65_536
# JSON needs up to six characters for a byte.
_LINE_CHARACTERS_MAX: Final = 6 * FRAME_BYTES_MAX
_CHECKED_AT_ONCE: Final = 64
_TEMPORARY_REMEDY: Final = "free some space, or set TMPDIR to another directory"
_INSERT: Final = "INSERT INTO keys VALUES (?)"
_SUPERSEDED: Final = """
    SELECT keys.rowid FROM keys
    JOIN (SELECT key, max(rowid) AS last FROM keys GROUP BY key HAVING count(*) > 1) USING (key)
    WHERE keys.rowid < last ORDER BY 1"""


@contextmanager
def open_file(
    path: str, format_name: str | None, prefix: bytes, advance: Callable[[int], None]
) -> Iterator[Source]:
    """Check the file, or for `-` the standard input, and yield it. Raise `ConfigurationError`.

    `advance` gets the number of entries that were checked since its last call.
    """
    source = Source(name="the standard input" if path == "-" else path)
    with ExitStack() as stack:
        with _reported(source.name):
            file = sys.stdin.buffer if path == "-" else stack.enter_context(Path(path).open("rb"))
            if not file.seekable() or file.tell() or _is_gzip(file):
                file = stack.enter_context(_spooled(file, source.name))
            read = _reader(file, format_name, prefix, source)
            # SQLite keeps a database without a name in a private file, which it has unlinked.
            database = stack.enter_context(closing(sqlite3.connect("")))
            database.execute("CREATE TABLE keys (key BLOB)")
            entries, total = iter(read()), 0
            while some := list(islice(entries, _CHECKED_AT_ONCE)):
                # sqlite3 looks for an adapter for each `bytes`, but not for a `bytearray`.
                keys = [bytearray(each.key) for each in some]
                database.execute(_INSERT + ", (?)" * (len(keys) - 1), keys)
                source.largest = largest_of([*source.largest, *some])
                source.first_hash = source.first_hash or next((e for e in some if e.kind), None)
                total += len(some)
                advance(len(some))
            superseded = (number for (number,) in database.execute(_SUPERSEDED))
        source.count, source.entries = total, _last_of_each_key(read(), superseded, source)
        yield source


@contextmanager
def _reported(name: str) -> Iterator[None]:
    try:
        yield
    except FormatError as error:
        raise invalid_file(f"{name}, {error}") from None
    except TextFileError as error:
        raise invalid_file(str(error)) from None
    except OSError as error:
        raise unusable_file(f"{name}: {describe_os_error(error)}") from error
    except MemoryError:
        remedy = "split it, or convert it to JSON lines, which are read one at a time"
        raise unusable_file(f"{name} does not fit into memory", remedy) from None
    except sqlite3.Error as error:
        raise unusable_file(f"a temporary list of the keys: {error}", _TEMPORARY_REMEDY) from error


def _is_gzip(file: BinaryIO) -> bool:
    start = file.read(len(GZIP_START))
    file.seek(0)
    return start == GZIP_START


@contextmanager
def _spooled(stream: BinaryIO, name: str) -> Iterator[BinaryIO]:
    """Yield an unpacked copy that can be read twice, in a private file without a name."""
    with ExitStack() as stack:
        try:
            # Unbuffered, so that closing it cannot fail again on a full disk.
            raw = stack.enter_context(tempfile.TemporaryFile(buffering=0))
            with open(raw.fileno(), "wb", closefd=False) as writer:
                writer.writelines(unpacked_blocks(stream, name, _HEAD_BYTES))
        except OSError as error:
            why = f"a temporary copy of {name}: {describe_os_error(error)}"
            raise unusable_file(why, _TEMPORARY_REMEDY) from error
        raw.seek(0)
        yield io.BufferedReader(raw)


def _reader(
    file: BinaryIO, format_name: str | None, prefix: bytes, source: Source
) -> Callable[[], Iterable[Entry]]:
    """Return a function that gives the entries from the beginning, at each call."""
    head = file.read(_HEAD_BYTES)
    if (refusal := formats.refusal_of(head)) is not None:
        raise invalid_file(f"{source.name} {refusal}")
    encoding, mark_bytes = marked_encoding(head)
    text = head[mark_bytes:].decode(encoding, errors="replace")
    if "\0" in text:
        raise invalid_file(f"{source.name} contains NUL characters; save it as UTF-8 text")
    if len(head) < _HEAD_BYTES and not text.strip():
        source.warnings.append(f"{source.name} is empty; check the command that wrote it")
    format_name = format_name or formats.format_of(text)
    if format_name == "jsonl":
        return lambda: formats.read_lines(_lines(file, encoding), prefix)
    file.seek(0)
    read = formats.DOCUMENT_READERS[format_name] if format_name else formats.read_any_document
    return list(read(decode_text(file.read(), source.name), prefix, source)).__iter__


def _lines(file: BinaryIO, encoding: str) -> Iterator[str]:
    errors = "surrogateescape" if encoding == "utf-8" else "surrogatepass"
    with open(file.fileno(), encoding=encoding, errors=errors, closefd=False) as text:
        text.seek(0)
        read_line = partial(text.readline, _LINE_CHARACTERS_MAX)
        for number in count(1):
            try:
                line = read_line()
            except UnicodeDecodeError:
                raise FormatError(number, "the file ends within a character") from None
            if len(line) == _LINE_CHARACTERS_MAX:
                raise FormatError(number, "the line is longer than any request can be")
            if not line:
                return
            yield line


def _last_of_each_key(
    entries: Iterable[Entry], superseded: Iterator[int], source: Source
) -> Iterator[Entry]:
    with _reported(source.name):
        number, next_superseded = 0, next(superseded, 0)
        for number, entry in enumerate(entries, start=1):
            if number == next_superseded:
                source.remarks["left out, since a later entry has the same key"] += 1
                next_superseded = next(superseded, 0)
            else:
                yield entry
    if number != source.count:
        raise invalid_file(f"{source.name} has changed during the import; repeat the import")
