"""Verifies the records that a log collector has received: repeated, unordered, of several logs."""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import groupby
from typing import TYPE_CHECKING, Final

from vaylix_audit._event import decode_record, hash_record, usual_hash
from vaylix_audit.errors import FileSystemError, InvalidLineError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    # Log id, sequence, previous hash, and the record's hash, which is empty if it is wrong.
    _Link = tuple[str, int, str, str]


_RECORD: Final = re.compile(rb'\{"audit_version":1,"sequence":(\d{1,18}),"previous_hash":"(\w+)"')
# The end of a syslog header, in the format of RFC 5424 or in the traditional one.
_LOG_ID: Final = re.compile(rb"vaylix[ \[](\w+)(?: audit -|\]:?) *$")
# The check of a broken log ends after this many parts.
_CHAINS_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class CopiedChain:
    """The consecutive records `first` to `last` that `verify_copy` has found.

    `first` and `last` are record numbers, and `last_hash` is the hash of record `last`. `log_id` is
    the id of their audit log, from the syslog header of the lines. It is empty if the lines have no
    syslog header.

    `problem` says why they do not continue the earlier records of their log, and is None if nothing
    is wrong.
    """

    log_id: str
    first: int
    last: int
    last_hash: str
    problem: str | None


def verify_copy(lines: Iterable[bytes]) -> list[CopiedChain]:
    """Verify audit records that a log collector, such as a syslog server, has stored.

    Return one `CopiedChain` for each run of records in which every record names the hash of the one
    before. `lines` may be in any order, repeat records, and mix several logs. Lines without a whole
    record are skipped.

    This function sorts the records' numbers and hashes in a temporary file, and raises
    FileSystemError if that fails.
    """
    import sqlite3  # noqa: PLC0415 - some builds of Python lack it.

    try:
        with closing(sqlite3.connect("")) as database:
            database.execute("CREATE TABLE links (log, sequence, previous, hash)")
            database.executemany("INSERT INTO links VALUES (?, ?, ?, ?)", _links(lines))
            rows = database.execute("SELECT * FROM links GROUP BY 1, 2, 3, 4 ORDER BY 1, 2, 3, 4")
            return [chain for _, log in groupby(rows, lambda row: row[0]) for chain in _chains(log)]
    except sqlite3.OperationalError as error:
        raise FileSystemError(str(error), remedy="set TMPDIR to a disk with space") from error


def _links(lines: Iterable[bytes]) -> Iterator[_Link]:
    for line in lines:
        # A collector that was killed continues behind its torn line. The number tells a record
        # from details with that name.
        start = line.rfind(b'{"audit_version":1')
        if (found := _RECORD.match(line, start)) is None:
            continue
        # A collector may escape the newline that ends a message, as in `#012`.
        text = line[start : line.rfind(b"}") + 1]
        sequence, previous = int(found[1]), found[2].decode()
        if (event_hash := usual_hash(text, sequence, previous)) is None:
            try:
                record = decode_record(text)
            except InvalidLineError:
                continue
            event_hash = record.event_hash if record.event_hash == hash_record(record) else ""
        header = _LOG_ID.search(line, 0, start)
        yield header[1].decode() if header else "", sequence, previous, event_hash


def _chains(links: Iterable[_Link]) -> list[CopiedChain]:
    """Join the sorted records of one log id. Without an id, several logs may run side by side."""
    by_end: dict[tuple[int, str], CopiedChain] = {}
    parent = None
    for log_id, sequence, previous, event_hash in links:
        problem = None
        if not event_hash:
            problem = f"record {sequence} was changed"
        elif chain := by_end.pop((sequence - 1, previous), None):
            by_end[sequence, event_hash] = replace(chain, last=sequence, last_hash=event_hash)
            parent = previous
            continue
        elif by_end:
            ended = max((last for last, _ in by_end if log_id or last < sequence), default=0)
            if ended >= sequence or previous == parent:
                problem = f"there are two different records {sequence}"
            elif ended and ended == sequence - 1:
                problem = f"record {sequence} does not continue record {ended}"
            elif ended:
                problem = f"records {ended + 1} to {sequence - 1} are missing"
        by_end[sequence, event_hash] = CopiedChain(log_id, sequence, sequence, event_hash, problem)
        if problem and len(by_end) >= _CHAINS_MAX:
            break
    return sorted(by_end.values(), key=lambda chain: chain.first)
