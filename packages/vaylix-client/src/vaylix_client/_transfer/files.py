"""A file or the standard input as a source. It is checked whole before its first entry is used.

The format is the one that the user names, or that of the file's name. It is never guessed from the
content, since an error reply or TOML is valid in some format.

JSON lines are read twice instead of being kept, so memory does not grow with their number. Other
formats are read into memory. Of several entries with one key the last counts; a temporary database
on disk finds the others. That database also keeps the entries of a pipe, which is read only once.
"""

from __future__ import annotations

import sqlite3
import sys
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO, cast

import msgspec

from vaylix_client._base.named_files import GZIP_ERRORS, bad_gzip, open_named
from vaylix_client._base.os_errors import describe_os_error
from vaylix_client._transfer import env_file, formats
from vaylix_client._transfer.entries import FORMATS, Entry, FormatError, Source, windows_of
from vaylix_client.errors import invalid_file, unusable_file
from vaylix_protocol import FRAME_BYTES_MAX
from vaylix_protocol.text_files import text_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from io import BufferedReader


_UNKNOWN_NAME: Final = (
    "the name tells no format; for an append-only file of Redis, or a snapshot of etcd or Consul, "
    "start a server on it, and import from that"
)
_RDB: Final = (
    "an RDB file of Redis or Valkey needs a server; load it with `valkey-server --port 6390 "
    "--dir DIRECTORY --dbfilename FILE`, and import redis://127.0.0.1:6390"
)
_TEMPORARY_REMEDY: Final = "free some space, or set TMPDIR to another directory"
# JSON needs up to six characters for a byte.
_LINE_CHARACTERS_MAX: Final = 6 * FRAME_BYTES_MAX
# Below the 999 parameters that SQLite allows before 3.32.
_CHECKED_AT_ONCE: Final = 512
_COPY_DECODER: Final = msgspec.msgpack.Decoder(list[Entry])
_INSERT: Final = "INSERT INTO keys VALUES (?)"
_SUPERSEDED: Final = """
    SELECT keys.rowid FROM keys
    JOIN (SELECT key, max(rowid) AS last FROM keys GROUP BY key HAVING count(*) > 1) USING (key)
    WHERE keys.rowid < last ORDER BY 1"""


@contextmanager
def open_file(
    path: str,
    format_name: str | None,
    prefix: bytes,
    advance: Callable[[int], None],
    repeat_with: Callable[[str, str], str],
) -> Iterator[Source]:
    """Check the file, or for `-` the standard input, and yield it. Raise `ConfigurationError`.

    `advance` gets the number of entries that were checked since its last call. `repeat_with`
    returns the advice to repeat the import with an option and its value.
    """
    source = Source(name="the standard input" if path == "-" else path)
    # A user who has named a format is offered no other.
    offer = None if format_name else repeat_with
    with ExitStack() as stack:
        with _reported(source.name, offer):
            file = (
                sys.stdin.buffer
                if path == "-"
                else stack.enter_context(open_named(Path(path), "rb"))
            )
            format_name = format_name or _format_of(path)
            text = text_stream(cast("BufferedReader", file), errors="surrogateescape")
            stack.callback(text.detach)
            # SQLite keeps a database without a name in a private file, which it has unlinked.
            database = stack.enter_context(closing(sqlite3.connect("")))
            database.executescript("CREATE TABLE keys (key BLOB); CREATE TABLE copy (entries BLOB)")
            read_again: Callable[[], Iterator[Entry]]
            is_copied = format_name == "jsonl" and (path == "-" or not Path(path).is_file())
            if format_name == "jsonl":
                entries = formats.read_lines(_lines(text), prefix)
                read_again = (
                    partial(_copy_in, database) if is_copied else partial(_reread, text, prefix)
                )
            else:
                document = _read_document(text, format_name, prefix, source)
                entries, read_again = iter(document), document.__iter__
            total = 0
            for some in windows_of(entries, _CHECKED_AT_ONCE):
                # sqlite3 looks for an adapter for each `bytes`, but not for a `bytearray`.
                keys = [bytearray(each.key) for each in some]
                database.execute(_INSERT + ", (?)" * (len(keys) - 1), keys)
                if is_copied:
                    database.execute("INSERT INTO copy VALUES (?)", [msgspec.msgpack.encode(some)])
                total += len(some)
                advance(len(some))
            superseded = (number for (number,) in database.execute(_SUPERSEDED))
        # An export shows that it is complete, but a failed command prints no lines, or `{}`.
        if not total and format_name in {"jsonl", "env", "json"}:
            raise invalid_file(f"{source.name} has no keys; {formats.CHECK_THE_WRITER}")
        source.count, source.entries = total, _last_of_each_key(read_again, superseded, source)
        yield source


def _format_of(path: str) -> str:
    name = Path(path).name.lower().removesuffix(".gz")
    if path == "-" or name.endswith((".jsonl", ".ndjson")):
        return "jsonl"
    if name.endswith(".json"):
        return formats.ANY_EXPORT
    if name.endswith(".env") or name.startswith(".env."):
        return "env"
    if name.endswith(".rdb"):
        raise FormatError(0, _RDB)
    raise FormatError(0, _UNKNOWN_NAME, FORMATS)


@contextmanager
def _reported(name: str, repeat_with: Callable[[str, str], str] | None = None) -> Iterator[None]:
    try:
        yield
    except FormatError as error:
        why = f"{name}, line {error.line}: {error}" if error.line else f"{name}: {error}"
        failure = invalid_file(why)
        if repeat_with and len(error.formats) == 1:
            (other,) = error.formats
            failure.add_note(f"  If it is {FORMATS[other]}, {repeat_with('--format', other)}")
        elif repeat_with and error.formats:
            failure.add_note("  If it has one of these formats, add that option:")
            for each in error.formats:
                failure.add_note(f"    --format {each:<7}{FORMATS[each]}")
        raise failure from None
    except UnicodeError:
        raise invalid_file(f"{name} is damaged or incomplete UTF-16; use another copy") from None
    except GZIP_ERRORS as error:
        raise bad_gzip(name, error) from None
    except OSError as error:
        raise unusable_file(f"{name}: {describe_os_error(error)}") from error
    except MemoryError:
        remedy = "split it, or convert it to JSON lines, which are read one at a time"
        raise unusable_file(f"{name} does not fit into memory", remedy) from None
    except sqlite3.Error as error:
        raise unusable_file(f"a temporary file: {error}", _TEMPORARY_REMEDY) from error


def _read_document(stream: TextIO, format_name: str, prefix: bytes, source: Source) -> list[Entry]:
    text = stream.read(env_file.CHARACTERS_MAX + 1 if format_name == "env" else -1)
    formats.check_text(text, 1)
    if not text or text.isspace():
        raise FormatError(0, f"it is empty; {formats.CHECK_THE_WRITER}")
    if format_name == "env":
        return list(env_file.read_env(text, prefix, source))
    if format_name == "json":
        return list(formats.read_object(text, prefix))
    return list(formats.read_export(text, format_name, prefix, source))


def _reread(text: TextIO, prefix: bytes) -> Iterator[Entry]:
    text.seek(0)
    return formats.read_lines(_lines(text), prefix)


def _copy_in(database: sqlite3.Connection) -> Iterator[Entry]:
    for (data,) in database.execute("SELECT entries FROM copy ORDER BY rowid"):
        yield from _COPY_DECODER.decode(data)


def _lines(text: TextIO) -> Iterator[str]:
    for number, line in enumerate(iter(partial(text.readline, _LINE_CHARACTERS_MAX), ""), start=1):
        if len(line) == _LINE_CHARACTERS_MAX:
            raise FormatError(number, "the line is longer than any request can be")
        yield line


def _last_of_each_key(
    read: Callable[[], Iterable[Entry]], superseded: Iterator[int], source: Source
) -> Iterator[Entry]:
    with _reported(source.name):
        number, next_superseded = 0, next(superseded, 0)
        for number, entry in enumerate(read(), start=1):
            if number == next_superseded:
                source.remarks["left out, since a later entry has the same key"] += 1
                next_superseded = next(superseded, 0)
            else:
                yield entry
    if number != source.count:
        raise invalid_file(f"{source.name} has changed during the import; repeat the import")
