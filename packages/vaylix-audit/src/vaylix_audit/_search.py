"""Searches a log and its rotated files backwards, one page for each call.

Files are read in blocks of whole lines. If the record numbers at the ends of a block agree with its
number of lines, only the lines that may match are decoded. In any other block each line is decoded.
The chain is not verified.

A cursor is the number of the oldest searched record, with the offset of its line. A rotation
changes neither, and the number identifies the file under both of its names.
"""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_audit._event import (
    LINE_BYTES_MAX,
    AuditRecord,
    decode_record,
    encode_record,
    hash_record,
)
from vaylix_audit._files import RealFileSystem, read_chunks
from vaylix_audit._query import AuditQuery, Matcher
from vaylix_audit._reading import numbered_lines
from vaylix_audit._rotation import finished_logs, last_sequence
from vaylix_audit.errors import FileSystemError, InvalidLineError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from os import PathLike

    from vaylix_audit._files import File


# A scan of a block holds the GIL, for up to 0.7 ms.
_BLOCK_BYTES: Final = 256 * 1024
_READ_BYTES_MAX: Final = 16 * 1024 * 1024
_FOUND_BYTES_MAX: Final = 1024 * 1024
_SKIPPED_MAX: Final = 100
_DAMAGED_END: Final = "the end of the log, damaged or still being written"
_CURSOR: Final = re.compile(r"([1-9][0-9]{0,17})\.([0-9]{1,18})")
# Its groups are the number and the time of a record.
_HEAD: Final = re.compile(
    rb'\{"audit_version":1,"sequence":(\d{1,20}),.{162}'
    rb',"hash_algorithm":"sha256","timestamp_ms":(\d{1,20}),'
)
_BETWEEN_LINES: Final = b'}}\n{"audit_version":1,"sequence":'


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchPage:
    """The result of one call of `search_records`."""

    # The selected records, the newest first. A page may have none, and still a cursor.
    records: list[AuditRecord]
    # Continues the search in the next call. It is None if the search is complete.
    cursor: str | None
    # The numbers of the records that the call has searched. It is empty if there were none.
    searched: range
    # The time of the oldest of those records, as Unix time.
    oldest_ms: int | None
    # A description of each part of the log that is damaged, missing or unreadable.
    skipped: list[str]


def search_records(
    path: str | PathLike[str],
    query: AuditQuery,
    *,
    cursor: str | None = None,
    count: int = 100,
    read_bytes_max: int = _READ_BYTES_MAX,
    pause: Callable[[], object] = lambda: None,
) -> SearchPage:
    """Return the newest records of a log and of its rotated files that `query` selects.

    A page ends after `count` records, after 1 MiB of them, or at the latest with the first record
    after `read_bytes_max` were read. Pass its `cursor` to get the next page, also after a rotation.
    The log may be written meanwhile. `pause` is called before each block of about 256 KiB, so that
    a thread can leave the GIL to others.

    Raises ValueError for a `count` below 1 or a cursor that is not from this log, and
    FileSystemError if the directory cannot be listed.
    """
    if count < 1:
        raise ValueError("the count must be at least 1")
    position = None if cursor is None else _CURSOR.fullmatch(cursor)
    if cursor is not None and position is None:
        raise _bad_cursor()
    number, offset = (0, None) if position is None else (int(position[1]), int(position[2]))
    search = _Search(query, count, read_bytes_max, number, pause)
    try:
        search.run(Path(path), offset)
    except OSError as error:
        raise FileSystemError(str(error), path=Path(path), remedy="check the path") from error
    return search.page()


def _bad_cursor() -> ValueError:
    return ValueError("the cursor is not from a search of this audit log; search without it")


class _Search:
    """The state of one call."""

    def __init__(
        self,
        query: AuditQuery,
        count: int,
        read_bytes_max: int,
        before: int,
        pause: Callable[[], object],
    ) -> None:
        self._query = query
        self._matcher = Matcher(query)
        self._pause = pause
        self._count = count
        self._read_bytes_left = read_bytes_max
        self._found_bytes = 0
        self._records: list[AuditRecord] = []
        self._skipped: list[str] = []
        # The numbers of the newest and the oldest searched record, or 0.
        self._newest, self._oldest = 0, before
        self._oldest_ms: int | None = None
        self._is_before_cursor = before > 0
        self._cursor: str | None = None

    def page(self) -> SearchPage:
        return SearchPage(
            records=self._records,
            cursor=self._cursor,
            searched=range(self._oldest, self._newest + 1) if self._newest else range(0),
            oldest_ms=self._oldest_ms,
            skipped=self._skipped,
        )

    def run(self, path: Path, offset: int | None) -> None:
        """Search the present file and then the rotated ones, from the cursor's `offset` if any."""
        # The files are listed afterwards, so that a rotation in between hides none of them.
        if self._search_file(path, offset):
            return
        finished = [(last_sequence(path, file), file) for file in finished_logs(path)]
        if self._oldest:
            newer = [file for last, file in finished if last >= self._oldest]
            finished = [(last, file) for last, file in finished if last < self._oldest]
            # Unless the present file has had the record of the cursor, the first of these has it.
            if newer and self._is_before_cursor and self._search_file(newer[0], offset):
                return
        for _, file in reversed(finished):
            if self._search_file(file, None):
                return

    def _search_file(self, path: Path, offset: int | None) -> bool:
        """Search a file back from `offset`, or from its end. Return whether the page ends."""
        try:
            with closing(RealFileSystem().open_to_read(path)) as file:
                if offset is not None:
                    if not 0 < _number_at(file, 0) <= self._oldest:
                        return False
                    if _number_at(file, offset) != self._oldest:
                        raise _bad_cursor()
                    self._is_before_cursor = False
                blocks = _blocks(file, file.size() if offset is None else offset)
                return any(self._search_block(start, block) for start, block in blocks)
        except OSError as error:
            self._skipped.append(f"{path.name}, which cannot be read: {error.strerror}")
            return False

    def _search_block(self, start: int, block: bytes) -> bool:
        """Search the lines that begin at offset `start`. Return whether the page ends."""
        self._pause()
        self._read_bytes_left -= len(block)
        first, last = _HEAD.match(block), _HEAD.match(block, block.rfind(b"\n", 0, -1) + 1)
        is_regular = False
        if first and last and block.endswith(b"}}\n"):
            count = block.count(_BETWEEN_LINES) + 1
            is_regular = count == int(last[1]) - int(first[1]) + 1
            if is_regular and not self._matcher.may_match(block, count):
                self._advance(int(last[1]), int(first[1]), int(first[2]))
                return self._ends_at(start, is_block_start=True)
        # Single lines take much longer, and the limit is meant to bound the time of a call.
        self._read_bytes_left -= 3 * len(block)
        *lines, rest = block.split(b"\n")
        if rest:
            self._on_damage()
        offset = start + len(block) - len(rest)
        for line in reversed(lines):
            offset -= len(line) + 1
            if not self._search_line(line, is_regular=is_regular):
                self._on_damage()
            elif self._ends_at(offset, is_block_start=offset == start):
                return True
        return False

    def _search_line(self, line: bytes, *, is_regular: bool) -> bool:
        """Return False if the line is damaged."""
        if is_regular and not self._matcher.matches(line) and (head := _HEAD.match(line)):
            self._advance(int(head[1]), int(head[1]), int(head[2]))
            return True
        try:
            record = decode_record(line)
        except InvalidLineError:
            return False
        if hash_record(record) != record.event_hash or 0 < self._oldest <= record.sequence:
            return False
        self._advance(record.sequence, record.sequence, record.event.timestamp_ms)
        is_in_range = record.sequence > self._query.after and not self._is_before_period
        if is_in_range and self._matcher.matches(encode_record(record)):
            self._records.append(record)
            self._found_bytes += len(line)
        return True

    def _advance(self, newest: int, oldest: int, oldest_ms: int) -> None:
        """Note that these consecutive records are searched."""
        first, last = max(newest, self._query.after) + 1, self._oldest - 1
        if first <= last and not self._is_before_period:
            which = f"record {first}" if first == last else f"records {first} to {last}"
            self._skipped.append(f"{which}, damaged or missing")
        self._newest = self._newest or newest
        self._oldest, self._oldest_ms = oldest, oldest_ms

    def _on_damage(self) -> None:
        # Before a record, damage shows as a gap in the numbers. A caller that follows the log with
        # `after` gets that gap in a later call, or else the completed record.
        if not (self._oldest or self._query.after or _DAMAGED_END in self._skipped):
            self._skipped.append(_DAMAGED_END)

    @property
    def _is_before_period(self) -> bool:
        return self._oldest_ms is not None and self._oldest_ms < self._query.since_ms

    def _ends_at(self, offset: int, *, is_block_start: bool) -> bool:
        """Return whether the page ends with the record at `offset`; if so, set the cursor."""
        # The rest of a block is searched, since the clock may have been set back a little.
        if self._oldest <= self._query.after + 1 or (is_block_start and self._is_before_period):
            return True
        if (
            len(self._records) >= self._count
            or self._found_bytes >= _FOUND_BYTES_MAX
            or len(self._skipped) >= _SKIPPED_MAX
            or self._read_bytes_left <= 0
        ):
            self._cursor = f"{self._oldest}.{offset}"
        return self._cursor is not None


def _number_at(file: File, offset: int) -> int:
    """Return the number of the first record that begins at or after `offset`, or 0."""
    return next(numbered_lines(file, max(0, offset - 1)), (0,))[0]


def _blocks(file: File, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield blocks of whole lines with their offsets, backwards. An overlong line is split."""
    size = _BLOCK_BYTES
    while end:
        start = max(0, end - size)
        data = b"".join(read_chunks(file, start, end))
        cut = data.find(b"\n", 0, -1) + 1 if start else 0
        if cut or not start or size > LINE_BYTES_MAX:
            yield start + cut, data[cut:]
            end, size = start + cut, _BLOCK_BYTES
        else:
            size = min(4 * size, LINE_BYTES_MAX + 2)
