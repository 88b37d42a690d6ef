"""Reads a few records by their numbers, without reading the whole log.

Numbers are consecutive, so a position in a file can be found by bisection. The chain is not
verified here.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Final

from vaylix_audit._chain import split_lines
from vaylix_audit._event import decode_record
from vaylix_audit._files import RealFileSystem, read_chunks
from vaylix_audit._rotation import finished_logs, last_sequence
from vaylix_audit.errors import FileSystemError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from vaylix_audit._event import AuditRecord
    from vaylix_audit._files import File


# A range this small is read from its beginning.
_NEAR_BYTES: Final = 64 * 1024


def read_records(path: Path, *, after: int | None = None, count: int) -> list[AuditRecord]:
    """Return `count` records of a log and of its rotated files, in order.

    They are those after record number `after`, else the newest. Raises FileSystemError,
    InvalidLineError.
    """
    finished = [(last_sequence(path, file), file) for file in finished_logs(path)]
    records: list[AuditRecord] = []
    try:
        with closing(RealFileSystem().open_to_read(path)) as current:
            newest = _newest(current) or (finished[-1][0] if finished else 0)
            first = (newest - count if after is None else after) + 1
            for last, file in finished:
                if last >= first and len(records) < count:
                    with closing(RealFileSystem().open_to_read(file)) as older:
                        records += _read_from(older, first, count - len(records))
            if len(records) < count:
                records += _read_from(current, first, count - len(records))
    except OSError as error:
        raise FileSystemError(str(error), path=path, remedy="check the path") from error
    return records


def _read_from(file: File, first: int, count: int) -> list[AuditRecord]:
    """Return up to `count` records of one file, from number `first` on."""
    low, high = 0, file.size()
    while high - low > _NEAR_BYTES:
        middle = (low + high) // 2
        record = next(_records(file, middle, is_inside=True), None)
        if record is None or record.sequence >= first:
            high = middle
        else:
            low = middle
    found: list[AuditRecord] = []
    for record in _records(file, low, is_inside=low > 0):
        if record.sequence >= first:
            found.append(record)
        if len(found) == count:
            break
    return found


def _newest(file: File) -> int:
    """Return the number of the last whole record, 0 when there is none."""
    size, span = file.size(), _NEAR_BYTES
    while True:
        start = max(0, size - span)
        last = 0
        for record in _records(file, start, is_inside=start > 0):
            last = record.sequence
        if last or start == 0:
            return last
        span *= 16


def _records(file: File, start: int, *, is_inside: bool) -> Iterator[AuditRecord]:
    """Decode whole lines from `start` on; the first is skipped if `start` is inside of it."""
    for line in split_lines(read_chunks(file, start)):
        if is_inside:
            is_inside = False
        elif line.is_ended:
            yield decode_record(line.content)
