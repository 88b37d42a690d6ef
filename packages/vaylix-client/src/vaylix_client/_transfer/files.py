"""A file or the standard input as a source. It is checked whole before its first entry is used.

JSON lines are read twice instead of being kept, so memory does not grow with their number. Other
formats are read into memory, but only after their first block has passed a check. Of several
entries with one key the last counts; a temporary database on disk finds the others.
"""

from __future__ import annotations

import codecs
import io
import sqlite3
import sys
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import chain, count, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_client._base.os_errors import describe_os_error
from vaylix_client._transfer import formats, recognition
from vaylix_client._transfer.blocks import BLOCK_BYTES, TEMPORARY_REMEDY, Blocks, as_stream
from vaylix_client._transfer.entries import Entry, FormatError, Source, largest_of
from vaylix_client._transfer.env_file import check_env_head
from vaylix_client._transfer.lookalikes import CHECK_THE_WRITER, TOML_REMEDY, is_toml
from vaylix_client.errors import invalid_file, unusable_file
from vaylix_protocol import FRAME_BYTES_MAX
from vaylix_protocol.text_files import TextFileError, decode_text, marked_encoding

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


# JSON needs up to six characters for a byte.
_LINE_CHARACTERS_MAX: Final = 6 * FRAME_BYTES_MAX
_CHECKED_AT_ONCE: Final = 64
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
            blocks = stack.enter_context(closing(Blocks(file, source.name)))
            entries, read_again = _read(blocks, format_name, prefix, source)
            # SQLite keeps a database without a name in a private file, which it has unlinked.
            database = stack.enter_context(closing(sqlite3.connect("")))
            database.execute("CREATE TABLE keys (key BLOB)")
            total = 0
            while some := list(islice(entries, _CHECKED_AT_ONCE)):
                # sqlite3 looks for an adapter for each `bytes`, but not for a `bytearray`.
                keys = [bytearray(each.key) for each in some]
                database.execute(_INSERT + ", (?)" * (len(keys) - 1), keys)
                source.largest = largest_of([*source.largest, *some])
                source.first_hash = source.first_hash or next((e for e in some if e.kind), None)
                total += len(some)
                advance(len(some))
            superseded = (number for (number,) in database.execute(_SUPERSEDED))
        source.cautions += source.ignored.warnings(source.name)
        source.count, source.entries = total, _last_of_each_key(read_again, superseded, source)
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
        raise unusable_file(f"a temporary list of the keys: {error}", TEMPORARY_REMEDY) from error


def _read(
    blocks: Blocks, format_name: str | None, prefix: bytes, source: Source
) -> tuple[Iterator[Entry], Callable[[], Iterable[Entry]]]:
    """Return the entries, and a function that gives them again once they have all been read."""
    rest = blocks.read()
    head = next(rest, b"")
    text, encoding = _text_of_head(head, source)
    content, is_guess = chain([head], rest), format_name is None
    format_name = format_name or recognition.format_of(text)
    if format_name == "jsonl":
        source.guessed_format = format_name if is_guess else None
        return (
            formats.read_lines(source.ignored.checking(_lines(content, encoding)), prefix),
            lambda: formats.read_lines(_lines(blocks.read_again(), encoding), prefix),
        )
    # A document is read only once, so a pipe needs no copy.
    blocks.close()
    seems_toml = is_guess and is_toml(text if len(head) < BLOCK_BYTES else text.rpartition("\n")[0])
    try:
        if len(head) == BLOCK_BYTES:
            _check_head(head, format_name, source, is_guess=is_guess)
        format_name, entries = _read_document(content, format_name, prefix, source)
    except FormatError as error:
        if not seems_toml:
            raise
        why = f"{source.name} looks like TOML, which is no format of the import; {TOML_REMEDY}"
        raise invalid_file(why) from error
    if seems_toml:
        source.cautions.append(
            f"{source.name} looks like TOML, but is read as a .env file, so lists and escapes may "
            f"give other values; {TOML_REMEDY}, or confirm the format with --format env"
        )
    if not (entries or source.cautions):
        source.cautions.append(f"{source.name} has no keys; {CHECK_THE_WRITER}")
    source.guessed_format = format_name if is_guess else None
    return iter(entries), entries.__iter__


def _text_of_head(head: bytes, source: Source) -> tuple[str, str]:
    """Return the text of the first block, and its encoding. Refuse what is no text."""
    if (refusal := recognition.refusal_of(head)) is not None:
        raise invalid_file(f"{source.name} {refusal}")
    encoding, mark_bytes = marked_encoding(head)
    text = head[mark_bytes:].decode(encoding, errors="replace")
    if "\0" in text:
        raise invalid_file(f"{source.name} contains NUL characters; save it as UTF-8 text")
    if len(head) < BLOCK_BYTES and not text.strip():
        source.warnings.append(f"{source.name} is empty; {CHECK_THE_WRITER}")
    return text, encoding


def _check_head(head: bytes, format_name: str | None, source: Source, *, is_guess: bool) -> None:
    # The block may end within a character, whose bytes the decoder holds back.
    decoder = codecs.getincrementaldecoder(marked_encoding(head)[0])(errors="replace")
    decoder.decode(head)
    whole_characters = head.removesuffix(decoder.getstate()[0])
    text = decode_text(whole_characters, source.name)
    if format_name == "env":
        check_env_head(text, is_guess=is_guess)
    else:
        recognition.check_head(text, format_name)


def _read_document(
    content: Iterable[bytes], format_name: str | None, prefix: bytes, source: Source
) -> tuple[str, list[Entry]]:
    """Return the format and the entries of a file that is read into memory."""
    with io.BytesIO() as data:
        data.writelines(content)
        text = decode_text(data.getvalue(), source.name)
    format_name = format_name or recognition.format_of_document(text)
    if format_name != "env":
        source.ignored.find_repeated(text)
    return format_name, list(formats.DOCUMENT_READERS[format_name](text, prefix, source))


def _lines(content: Iterator[bytes], encoding: str) -> Iterator[str]:
    errors = "surrogateescape" if encoding == "utf-8" else "surrogatepass"
    with io.TextIOWrapper(as_stream(content), encoding, errors) as text:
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
