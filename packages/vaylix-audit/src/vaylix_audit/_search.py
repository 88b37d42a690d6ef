"""Searches a log and its rotated files backwards, one page for each call.

Files are read in blocks of whole lines. If the record numbers at the ends of a block agree with its
number of lines, only the lines that may match are decoded. In any other block each line is decoded.
The chain is not verified.

A cursor is the number of the oldest searched record, which a rotation does not change.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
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
from vaylix_audit._query import AuditQuery, matches, may_match
from vaylix_audit._reading import offset_after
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
# A search passes fewer consecutive records before its period, since a clock may have been behind.
_EARLY_COUNT_MAX: Final = 1000
_BAD_CURSOR: Final = "the cursor is not from a search of this audit log; search without it"
_CURSOR: Final = re.compile(r"[1-9][0-9]{0,19}")
# Its groups are the number and the time of a record.
_HEAD: Final = re.compile(
    rb'\{"audit_version":1,"sequence":(\d{1,20}),.{162}'
    rb',"hash_algorithm":"sha256","timestamp_ms":(\d{1,20}),'
)
_BETWEEN_LINES: Final = b'}}\n{"audit_version":1,"sequence":'
# An event that shows a hole. Logs of 0.19 and older have only `cluster_remove` for a removal.
# The pattern begins within `event_type`, since a rare first byte halves the time of a scan.
_HOLE: Final = re.compile(
    rb'ype":"(?:audit_events_lost"|member_removed"|cluster_remove"|unclean_stop"'
    rb'|(?:settings_reload|audit_keys_changed)".*"audit_keys":)'
)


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
    # A description of each part that is damaged, missing or unreadable, and of each hole that the
    # log has recorded in the period: dropped events, those that a kill may have lost, the log of a
    # removed member, and the time before a change of the audited keys.
    skipped: list[str]


def search_records(
    path: str | PathLike[str],
    query: AuditQuery,
    *,
    cursor: str | None = None,
    count: int = 100,
    written: int = 0,
    read_bytes_max: int = _READ_BYTES_MAX,
    pause: Callable[[], object] = lambda: None,
) -> SearchPage:
    """Return the newest records of a log and of its rotated files that `query` selects.

    A page ends after `count` records, after 1 MiB of them, or at the latest with the first record
    after `read_bytes_max` were read. Pass its `cursor` to get the next page, also after a rotation.
    The log may be written meanwhile, so damage at its end is reported only up to the record number
    `written`, such as that of `AuditLog.head`. `pause` is called before each block of about
    256 KiB, so that a thread can leave the GIL to others.

    Raises ValueError for a `count` below 1 or a cursor that is not from this log, and
    FileSystemError if the directory cannot be listed.
    """
    if count < 1:
        raise ValueError("the count must be at least 1")
    if cursor is not None and not _CURSOR.fullmatch(cursor):
        raise ValueError(_BAD_CURSOR)
    search = _Search(query, count, read_bytes_max, pause, int(cursor or 0), written)
    try:
        search.run(Path(path))
    except OSError as error:
        raise FileSystemError(str(error), path=Path(path), remedy="check the path") from error
    if written and int(cursor or 0) > max(written, search.newest) + 1:
        raise ValueError(_BAD_CURSOR)
    return SearchPage(
        records=search.records,
        cursor=search.cursor,
        searched=range(search.oldest, search.newest + 1) if search.newest else range(0),
        oldest_ms=search.oldest_ms,
        skipped=search.skipped,
    )


@dataclass(slots=True)
class _Search:
    """The state of one call. Its methods return whether the page ends."""

    query: AuditQuery
    count: int
    read_bytes_left: int
    pause: Callable[[], object]
    # The number of the oldest searched record, also of an earlier page, or 0.
    oldest: int
    written: int
    newest: int = 0
    oldest_ms: int | None = None
    # How many of the last searched records are before the period of the query.
    early_count: int = 0
    found_bytes: int = 0
    records: list[AuditRecord] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    cursor: str | None = None

    def run(self, path: Path) -> None:
        """Search the present file and then the rotated ones."""
        # The files are listed afterwards, so that a rotation in between hides none of them.
        if self._search_file(path):
            return
        files = finished_logs(path)
        if self.oldest:
            del files[bisect_left(files, self.oldest - 1, key=partial(last_sequence, path)) + 1 :]
        is_ended = any(map(self._search_file, reversed(files)))
        # Otherwise the log begins here, as it does after the removal of old files.
        if not is_ended and (self.query.after or not self.oldest):
            self._note_gap(0)

    def _search_file(self, path: Path) -> bool:
        try:
            with closing(RealFileSystem().open_to_read(path)) as file:
                end = offset_after(file, self.oldest) if self.oldest else file.size()
                return any(map(self._search_block, _blocks(file, end)))
        except FileNotFoundError:
            # A rotation may have renamed it. Missing records show as a gap in the numbers.
            pass
        except OSError as error:
            self.skipped.append(f"{path.name}, which cannot be read: {error.strerror}")
        return False

    def _search_block(self, block: bytes) -> bool:
        self.pause()
        self.read_bytes_left -= len(block)
        first, last = _HEAD.match(block), _HEAD.match(block, block.rfind(b"\n", 0, -1) + 1)
        is_regular = False
        if first and last and block.endswith(b"}}\n"):
            count = block.count(_BETWEEN_LINES) + 1
            is_regular = count == int(last[1]) - int(first[1]) + 1
            # The records around the start of the period are counted one by one.
            is_in_period = min(int(first[2]), int(last[2])) >= self.query.since_ms
            may_skip = is_regular and is_in_period and not _HOLE.search(block)
            if may_skip and not may_match(self.query, block, count):
                return self._advance(int(last[1]), int(first[1]), int(first[2]))
        # Single lines take much longer, and the limit is meant to bound the time of a call.
        self.read_bytes_left -= 3 * len(block)
        lines = reversed(block.split(b"\n")[:-1])
        return any(self._search_line(line, is_regular=is_regular) for line in lines)

    def _search_line(self, line: bytes, *, is_regular: bool) -> bool:
        if is_regular and (head := _HEAD.match(line)) and not _HOLE.search(line):
            number, time_ms = int(head[1]), int(head[2])
            if not (self._is_in_range(number, time_ms) and matches(self.query, line)):
                return self._advance(number, number, time_ms)
        try:
            record = decode_record(line)
        except InvalidLineError:
            return False
        if hash_record(record) != record.event_hash:
            return False
        number, time_ms = record.sequence, record.event.timestamp_ms
        if self._is_in_range(number, time_ms):
            if matches(self.query, line := encode_record(record)):
                self.records.append(record)
                self.found_bytes += len(line)
            if _HOLE.search(line) and record.event.error_code is None:
                self.skipped.append(_hole(record))
        return self._advance(number, number, time_ms)

    def _is_in_range(self, number: int, time_ms: int) -> bool:
        is_new = not 0 < self.oldest <= number
        return is_new and number > self.query.after and time_ms >= self.query.since_ms

    def _advance(self, newest: int, oldest: int, oldest_ms: int) -> bool:
        """Count these consecutive records as searched."""
        if self.oldest:
            newest = min(newest, self.oldest - 1)
        if newest < oldest:
            return False
        self._note_gap(newest)
        self.newest, self.oldest, self.oldest_ms = self.newest or newest, oldest, oldest_ms
        self.early_count = self.early_count + 1 if oldest_ms < self.query.since_ms else 0
        if oldest <= self.query.after + 1 or self.early_count >= _EARLY_COUNT_MAX:
            return True
        if (
            len(self.records) >= self.count
            or self.found_bytes >= _FOUND_BYTES_MAX
            or len(self.skipped) >= _SKIPPED_MAX
            or self.read_bytes_left <= 0
        ):
            self.cursor = str(oldest)
        return self.cursor is not None

    def _note_gap(self, number: int) -> None:
        """Report the records between that one and those that are searched, if there are any."""
        first = max(number, self.query.after) + 1
        last = self.oldest - 1 if self.oldest else self.written
        if first <= last and not self.early_count:
            which = f"record {first}" if first == last else f"records {first} to {last}"
            self.skipped.append(f"{which}, damaged or missing")


def _hole(record: AuditRecord) -> str:
    details = record.event.details
    if record.event.event_type == "unclean_stop":
        return f"the last events before record {record.sequence}, if a crash or kill has lost any"
    if "node_id" in details:
        return f"the log of {details['node_id']} before its removal from the cluster"
    if "audit_keys" in details:
        return f"writes before record {record.sequence} to keys that --audit-keys lacked until then"
    return f"{details.get('count')} of the events before record {record.sequence}, dropped"


def _blocks(file: File, end: int) -> Iterator[bytes]:
    """Yield blocks of whole lines, backwards. An overlong line is split."""
    size = _BLOCK_BYTES
    while end:
        start = max(0, end - size)
        data = b"".join(read_chunks(file, start, end))
        cut = data.find(b"\n", 0, -1) + 1 if start else 0
        if cut or not start or size > LINE_BYTES_MAX:
            yield data[cut:]
            end, size = start + cut, _BLOCK_BYTES
        else:
            size = min(4 * size, LINE_BYTES_MAX + 2)
