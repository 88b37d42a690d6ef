"""The hash chain: each record names the hash of the previous one.

In a valid chain no record was changed, removed, inserted or moved, unless all later hashes were
computed again. The chain cannot show that, nor that records are missing at its end. Checkpoints,
which are signed positions of the log in a separate file, show both.

A *record* is one line of the audit log, and its *sequence* is its number, counted from 1.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_audit._event import (
    GENESIS_HASH,
    LINE_BYTES_MAX,
    NOT_TEXT,
    AuditRecord,
    decode_record,
    hash_record,
    usual_hash,
)
from vaylix_audit.errors import (
    NEW_LOG_REMEDY,
    AuditError,
    BrokenChainError,
    InvalidLineError,
    InvalidTextError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator
    from pathlib import Path


# A disk writes sectors of this size whole or not at all.
_SECTOR_BYTES: Final = 512
_ZEROS: Final = re.compile(rb"\x00+")


@dataclass(frozen=True, slots=True)
class ChainHead:
    """A position in a chain: the end of the record with this `sequence` and `event_hash`.

    `size_bytes` is the length of the log file up to there. It includes the newline of that record,
    even if the file lacks that newline.
    """

    sequence: int
    event_hash: str
    size_bytes: int


# The position before the first record.
GENESIS: Final = ChainHead(0, GENESIS_HASH, 0)


@dataclass(frozen=True, slots=True)
class ChainProblem:
    """The first line that does not continue the chain.

    `line` counts from 1, `offset` is where it begins, in bytes. `looks_torn` is true if a crash can
    be the cause: the line is the last one and incomplete, or it contains the zeros of a disk sector
    that was never written.
    """

    line: int
    offset: int
    reason: str
    looks_torn: bool


@dataclass(frozen=True, slots=True)
class ChainReport:
    """The result of a verification: the last valid record, and the first problem after it.

    `ends_with_newline` is False only if the last record of a valid chain lacks its newline.
    """

    head: ChainHead
    problem: ChainProblem | None
    ends_with_newline: bool

    @property
    def record_count(self) -> int:
        """The number of valid records, including those up to the `base` of `verify_chain`."""
        return self.head.sequence


@dataclass(frozen=True, slots=True)
class Line:
    """A line without its newline, and its offset in bytes.

    If it is longer than allowed, `content` is only its beginning, and no further line is read.
    """

    content: bytes
    offset: int
    is_ended: bool
    is_too_long: bool = False

    @property
    def end(self) -> int:
        """Offset after the newline."""
        return self.offset + len(self.content) + 1


def split_lines(
    chunks: Iterable[bytes], *, line_bytes_max: int = LINE_BYTES_MAX, offset: int = 0
) -> Iterator[Line]:
    """Split chunks, which begin at `offset`, into lines. Holds at most one line and one chunk."""
    pending = bytearray()
    for chunk in chunks:
        start = 0
        while start < len(chunk):
            end = chunk.find(b"\n", start)
            pending += chunk[start : len(chunk) if end < 0 else end]
            if len(pending) > line_bytes_max:
                yield Line(bytes(pending[:_SECTOR_BYTES]), offset, end >= 0, is_too_long=True)
                return
            if end < 0:
                break
            yield Line(bytes(pending), offset, is_ended=True)
            offset += len(pending) + 1
            pending.clear()
            start = end + 1
    if pending:
        yield Line(bytes(pending), offset, is_ended=False)


def verify_chain(
    chunks: Iterable[bytes],
    *,
    on_record: Callable[[AuditRecord, ChainHead], None] | None = None,
    line_bytes_max: int = LINE_BYTES_MAX,
    base: ChainHead = GENESIS,
    wanted: Container[int] | None = None,
) -> ChainReport:
    """Verify a whole log, from its first record to the first problem.

    `chunks` are its bytes in order, split anywhere: lines with their line ends, or blocks of a
    file; `verify_file` opens one. Memory is bounded by the largest chunk and `line_bytes_max`.

    `on_record` is called with each valid record and its position. If `wanted` is given, it is
    called only for the records with those sequence numbers, which is much quicker. A broken chain
    is reported in the result, not raised.

    For a file that continues a rotated one, pass the last record of that one as `base`, with
    `size_bytes` 0.
    """
    lines = split_lines(chunks, line_bytes_max=line_bytes_max)
    return verify_lines(
        lines, base, base=base, on_record=on_record, wanted=wanted, line_bytes_max=line_bytes_max
    )


def verify_lines(
    lines: Iterable[Line],
    head: ChainHead,
    *,
    base: ChainHead,
    on_record: Callable[[AuditRecord, ChainHead], None] | None,
    wanted: Container[int] | None,
    line_bytes_max: int = LINE_BYTES_MAX,
    on_valid: Callable[[bytes], None] = lambda _: None,
) -> ChainReport:
    """Verify the lines after `head`; see `verify_chain`. `on_valid` gets each with its newline."""
    is_ended = True
    for line in lines:
        sequence = head.sequence + 1
        tell = on_record if wanted is None or sequence in wanted else None
        if tell is None and not line.is_too_long:
            event_hash = usual_hash(line.content, sequence, head.event_hash)
            if event_hash is not None:
                head, is_ended = ChainHead(sequence, event_hash, line.end), line.is_ended
                on_valid(line.content + b"\n")
                continue
        try:
            record = next_record(line, head, line_bytes_max)
        except InvalidLineError as error:
            problem = ChainProblem(
                line=head.sequence - base.sequence + 1,
                offset=line.offset,
                reason=error.what,
                looks_torn=_looks_torn(line, is_cut=error.is_cut),
            )
            return ChainReport(head, problem, ends_with_newline=True)
        head = ChainHead(record.sequence, record.event_hash, line.end)
        is_ended = line.is_ended
        on_valid(line.content + b"\n")
        if tell is not None:
            tell(record, head)
    return ChainReport(head, None, ends_with_newline=is_ended)


def next_record(line: Line, head: ChainHead, line_bytes_max: int = LINE_BYTES_MAX) -> AuditRecord:
    """Return the record of a line. Raises InvalidLineError unless it follows `head`."""
    if line.is_too_long:
        raise InvalidLineError(f"line is longer than {line_bytes_max} bytes")
    record = decode_record(line.content)
    if record.sequence != head.sequence + 1:
        raise InvalidLineError(f"expected sequence {head.sequence + 1}, found {record.sequence}")
    if record.previous_hash != head.event_hash:
        raise InvalidLineError("previous hash mismatch")
    if record.event_hash != hash_record(record):
        raise InvalidLineError("event hash mismatch")
    return record


def _looks_torn(line: Line, *, is_cut: bool) -> bool:
    if line.is_too_long:
        # No writer makes such a line, and only its beginning was read.
        return False
    return (is_cut and not line.is_ended) or has_unwritten_sector(line)


def has_unwritten_sector(line: Line) -> bool:
    """Return whether part of a line has the zeros of a sector that never reached the disk.

    After a power cut a file may have its new length but not all of its new sectors. JSON contains
    no zero byte, so zeros up to the end of a sector or of the file mean that.
    """
    for zeros in _ZEROS.finditer(line.content):
        reaches_border = (line.offset + zeros.end()) % _SECTOR_BYTES == 0
        reaches_end = not line.is_ended and zeros.end() == len(line.content)
        if reaches_border or reaches_end:
            return True
    return False


def problem_error(problem: ChainProblem, path: Path | None = None) -> AuditError:
    """Return the exception to raise for `problem`; its message names the log at `path`."""
    remedy = f"restore the log and its checkpoints from a copy; without one, {NEW_LOG_REMEDY}"
    if problem.reason == NOT_TEXT:
        return InvalidTextError(problem.reason, path=path, remedy=remedy)
    return BrokenChainError(f"line {problem.line}: {problem.reason}", path=path, remedy=remedy)
