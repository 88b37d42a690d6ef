"""Checks a log against its checkpoints, without changing either.

The records of a log form a *chain*: each holds the hash of the one before. A *checkpoint* is a
signed statement, in a separate file, that the log was on disk up to a certain record. The end of a
file is *torn* if a crash has left it incomplete.
"""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_audit._chain import (
    GENESIS,
    ChainHead,
    ChainProblem,
    ChainReport,
    Line,
    next_record,
    problem_error,
    split_lines,
    verify_chain,
    verify_lines,
)
from vaylix_audit._checkpoint_names import checkpoints_path
from vaylix_audit._checkpoints import CheckpointScan, scan_checkpoints
from vaylix_audit._digest import Digest
from vaylix_audit._event import LINE_BYTES_MAX
from vaylix_audit._files import RealFileSystem, read_chunks
from vaylix_audit.errors import (
    NEW_LOG_REMEDY,
    FileSystemError,
    InvalidLineError,
    Loss,
    LostRecordsError,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from os import PathLike

    from vaylix_audit._checkpoints import Checkpoint, Signer
    from vaylix_audit._event import AuditRecord
    from vaylix_audit._files import File, FileSystem


_REMEDY: Final = (
    f"find out who removed records and restore the log from a copy; or {NEW_LOG_REMEDY}"
)


@dataclass(frozen=True, slots=True)
class LogCheck:
    """The result of checking a log that is valid, except for what a crash may leave at its end.

    `head` is the last complete record, and `checkpoint` the newest checkpoint. If a crash has left
    incomplete data after `head`, `torn` describes them, and `torn_bytes` is their length.
    `lacks_newline` is true if the last record is complete except for its newline. `is_missing` is
    true if the log file does not exist, and neither a checkpoint nor the argument `expected` of the
    check shows that it should.
    """

    head: ChainHead
    checkpoint: Checkpoint | None
    torn: ChainProblem | None
    torn_bytes: int
    lacks_newline: bool
    has_torn_checkpoint: bool
    is_missing: bool

    @property
    def unprotected_count(self) -> int:
        """Number of records after the newest checkpoint. Their removal would not be noticed."""
        checkpointed = 0 if self.checkpoint is None else self.checkpoint.head.sequence
        return self.head.sequence - checkpointed


@dataclass(frozen=True, slots=True)
class Inspection:
    """A check, the scan that a repair needs, and the hashes of both files after that repair."""

    check: LogCheck
    checkpoints: CheckpointScan
    digest: Digest


def verify_file(
    path: str | PathLike[str],
    *,
    on_record: Callable[[AuditRecord, ChainHead], None] | None = None,
    file_system: FileSystem | None = None,
    base: ChainHead = GENESIS,
) -> ChainReport:
    """Verify the chain of a whole file, see `verify_chain`; nothing is locked or changed.

    Raises FileSystemError, also when there is no such file.
    """
    file_system = RealFileSystem() if file_system is None else file_system
    path = Path(path)
    try:
        with closing(file_system.open_to_read(path)) as file:
            return verify_chain(read_chunks(file), on_record=on_record, base=base)
    except OSError as error:
        raise FileSystemError(str(error), path=path) from error


def check_log(
    path: str | PathLike[str],
    *,
    signer: Signer,
    expected: ChainHead | None = None,
    file_system: FileSystem | None = None,
) -> LogCheck:
    """Verify a whole log and its checkpoints; nothing is locked or changed.

    The checks, `signer` and `expected` are those of `AuditLog.open`. That method skips the part of
    the log that matches a signed digest, which the writer stores to speed up starts. This function
    checks every record.

    Raises the errors of `AuditLog.open`, except AuditLogInUseError. The end of a log that is being
    written to may look torn.
    """
    file_system = RealFileSystem() if file_system is None else file_system
    path = Path(path)
    with ExitStack() as stack:
        files: list[File | None] = []
        try:
            checkpoints = checkpoints_path(path, file_system=file_system)
            # The checkpoints first: then none is newer than the log that is read after them.
            for name in (checkpoints, path):
                file = file_system.open_to_read(name) if file_system.exists(name) else None
                if file is not None:
                    stack.callback(file.close)
                files.append(file)
            named = None if files[0] is None else (files[0], checkpoints)
            return inspect(files[1], named, path=path, signer=signer, expected=expected).check
        except OSError as error:
            raise FileSystemError(str(error), path=path) from error


def inspect(
    log: File | None,
    checkpoints: tuple[File, Path] | None,
    *,
    path: Path,
    signer: Signer,
    expected: ChainHead | None,
    digest: Digest | None = None,
) -> Inspection:
    """Check both files, or the parts that `digest` does not cover; None is a missing file.

    Raises CheckpointError, BrokenChainError, InvalidTextError, LostRecordsError; OSError.
    """
    digest = digest or Digest()
    scan = covered = digest.covered
    if checkpoints is not None:
        file, name = checkpoints
        chunks = read_chunks(file, covered.end)
        scan = scan_checkpoints(
            chunks, signer, name, after=covered, on_valid=digest.checkpoints.update
        )
    known = [(scan.newest.head, "has a signed checkpoint")] if scan.newest is not None else []
    base = scan.base
    # The first checkpoint covers everything before the beginning of this file.
    is_earlier = expected is not None and (
        expected.sequence < base.sequence or expected.event_hash == base.event_hash
    )
    if expected is not None and (not base.sequence or not is_earlier):
        known.append((expected, "is known to have been in it"))
    if log is None:
        # The first file of checkpoints is created after the name of the log is on disk, a later one
        # before it; see `_rotation`.
        is_next = base.sequence > 0 and scan.newest is not None and scan.newest.head == base
        if (checkpoints is not None or known) and not is_next:
            raise _missing(path, known)
        nothing = ChainReport(base, None, ends_with_newline=True)
        return Inspection(_check_of(nothing, scan, 0, is_missing=True), scan, digest)
    start = base if covered.newest is None else covered.newest.head
    seen = {base.sequence: base, start.sequence: start}
    wanted = {head.sequence for head, _ in known}

    def note(record: AuditRecord, head: ChainHead) -> None:
        if record.sequence in wanted:
            seen[record.sequence] = head

    lines = split_lines(read_chunks(log, start.size_bytes), offset=start.size_bytes)
    report = verify_lines(
        lines, start, base=base, on_record=note, wanted=wanted, on_valid=digest.log.update
    )
    size_bytes = log.size()
    if report.problem is not None and report.problem.looks_torn:
        report = _accept_trailing_zeros(log, report, report.problem.offset, note, digest)
    if report.problem is not None and not report.problem.looks_torn:
        raise problem_error(report.problem, path)
    for head, why in known:
        _check_known(head, why, seen.get(head.sequence), report, size_bytes, path)
    return Inspection(_check_of(report, scan, size_bytes, is_missing=False), scan, digest)


def _accept_trailing_zeros(
    log: File,
    report: ChainReport,
    offset: int,
    on_record: Callable[[AuditRecord, ChainHead], None],
    digest: Digest,
) -> ChainReport:
    """Accept a complete record followed by zeros only, as a record without its newline.

    A start that was interrupted while it added the newline can leave the file with its new length.
    """
    content = bytearray()
    for chunk in read_chunks(log, offset):
        content += chunk
        if len(content) > LINE_BYTES_MAX + 1:
            return report
    line = Line(bytes(content).rstrip(b"\0"), offset, is_ended=False)
    try:
        record = next_record(line, report.head)
    except InvalidLineError:
        return report
    head = ChainHead(record.sequence, record.event_hash, line.end)
    on_record(record, head)
    digest.log.update(line.content + b"\n")
    return ChainReport(head, None, ends_with_newline=False)


def _check_of(
    report: ChainReport, scan: CheckpointScan, size_bytes: int, *, is_missing: bool
) -> LogCheck:
    torn = report.problem
    return LogCheck(
        head=report.head,
        checkpoint=scan.newest,
        torn=torn,
        torn_bytes=0 if torn is None else size_bytes - torn.offset,
        lacks_newline=not report.ends_with_newline,
        has_torn_checkpoint=scan.is_torn,
        is_missing=is_missing,
    )


def _missing(path: Path, known: list[tuple[ChainHead, str]]) -> LostRecordsError:
    head, why = max(known, key=lambda one: one[0].sequence, default=(GENESIS, ""))
    what = "the log is missing, but it was there before"
    if head.sequence:
        what = f"the log is missing, but record {head.sequence} {why}"
    return LostRecordsError(what, loss=Loss.MISSING, path=path, remedy=_REMEDY)


def _check_known(
    known: ChainHead,
    why: str,
    found: ChainHead | None,
    report: ChainReport,
    size_bytes: int,
    path: Path,
) -> None:
    """Raise unless the log holds the record that it is known to have held."""
    if found == known:
        return
    last = report.head.sequence
    if found is not None:
        how = "holds another" if found.event_hash != known.event_hash else "was rewritten up to it"
        what = f"record {known.sequence} {why}, but the log {how}"
        loss = Loss.REPLACED
    elif size_bytes == 0:
        what = f"the log is empty, but record {known.sequence} {why}"
        loss = Loss.EMPTIED
    elif report.problem is not None and size_bytes >= known.size_bytes:
        # The file is long enough, so the record was damaged after it had been written.
        raise problem_error(report.problem, path)
    else:
        what = f"the log ends at record {last}, but record {known.sequence} {why}"
        loss = Loss.SHORTENED
    raise LostRecordsError(what, loss=loss, path=path, remedy=_REMEDY)
