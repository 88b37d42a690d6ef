"""All exceptions of this package.

`AuditError` is their base. A class has the code and name of the error catalogue of Vaylix; an error
has what is wrong, the file, and a remedy.

A *record* is one line of the audit log. Each holds the hash of the one before, so they form a
*chain*. A *checkpoint* is a signed statement, in a separate file, that the log was on disk up to a
certain record.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, ClassVar, Final

if TYPE_CHECKING:
    from pathlib import Path

__all__ = [
    "AuditError",
    "AuditLogClosedError",
    "AuditLogFailedError",
    "AuditLogInUseError",
    "BrokenChainError",
    "CheckpointError",
    "FileSystemError",
    "InvalidEventError",
    "InvalidLineError",
    "InvalidTextError",
    "Loss",
    "LostRecordsError",
]


class AuditError(Exception):
    """Base of all errors of this package.

    `code` and `name` are those of the error catalogue, docs/reference/errors.md. `what` says what
    is wrong, `path` is the file, and `remedy` says what to do; the last two are None if there is
    none.
    """

    code: ClassVar[str] = "SRV-004"
    name: ClassVar[str] = "Filesystem I/O Failure"
    _message: ClassVar[str] = "filesystem I/O failed: {what}"

    def __init__(self, what: str, *, path: Path | None = None, remedy: str | None = None) -> None:
        super().__init__(what)
        self.what = what
        self.path = path
        self.remedy = remedy

    @property
    def message(self) -> str:
        """The standard message of this error's `code`, with `what` but without path and remedy."""
        return self._message.format(what=self.what)

    def __str__(self) -> str:
        where = "" if self.path is None else f"{self.path}: "
        remedy = "" if self.remedy is None else f" ({self.remedy})"
        return f"{where}{self.message}{remedy}"


# For a full or broken disk, while the log is still intact.
REPAIR_REMEDY: Final = "free some space or repair the disk, then try again"
# A new log begins at record 1, so it would not continue the rotated files of the old one.
NEW_LOG_REMEDY: Final = (
    "move the log, its checkpoints and its rotated files away to begin a new one"
)


class FileSystemError(AuditError):
    """A file operation has failed. `__cause__` is the original error."""


class AuditLogInUseError(AuditError):
    """Another process, or another `AuditLog` of this one, has the file open."""


class AuditLogFailedError(AuditError):
    """A write or sync has failed, now or earlier, so the content of the disk is unknown.

    The first failure is chained as the cause. This `AuditLog` refuses all further writes. Close it;
    the next `AuditLog.open` continues after the last complete record in the file.
    """


class AuditLogClosedError(AuditError):
    """The audit log has been closed."""

    code = "ENG-011"
    name = "Invalid Storage Operation"
    _message = "invalid storage operation: {what}"


class InvalidEventError(AuditError):
    """An event cannot be encoded. No event of that append was written; the log stays usable."""

    code = "ENG-011"
    name = "Invalid Storage Operation"
    _message = "invalid storage operation: {what}"


class InvalidLineError(AuditError):
    """A line is not a valid record; `what` says why, worded as in release 0.9 of Vaylix.

    `is_cut` is true if the line ends in the middle of its JSON object, as after a crash.
    """

    code = "SRV-028"
    name = "Audit Chain Verification Failure"
    _message = "audit log hash chain verification failed: {what}"

    def __init__(self, what: str, *, is_cut: bool = False) -> None:
        super().__init__(what)
        self.is_cut = is_cut


class InvalidTextError(AuditError):
    """A line of the log is not UTF-8. The failed call changed nothing."""


class BrokenChainError(AuditError):
    """The hash chain of the log is broken. The failed call changed nothing.

    `what` begins with the number of the first invalid line, counted from 1: `line {n}: {reason}`.
    """

    code = "SRV-028"
    name = "Audit Chain Verification Failure"
    _message = "audit log hash chain verification failed: {what}"


class Loss(Enum):
    """How records of a log were lost.

    A record is *expected* if a checkpoint or the argument `expected` of `AuditLog.open` names it.
    MISSING: the file does not exist. EMPTIED: the file has no bytes. SHORTENED: the log ends before
    an expected record. REPLACED: the log has a record of that number, but with another hash or at
    another offset.
    """

    MISSING = "missing"
    EMPTIED = "emptied"
    SHORTENED = "shortened"
    REPLACED = "replaced"


class LostRecordsError(BrokenChainError):
    """The chain is valid, but records that it once held are missing; `loss` says how.

    The failed call changed nothing.
    """

    def __init__(
        self, what: str, *, loss: Loss, path: Path | None = None, remedy: str | None = None
    ) -> None:
        super().__init__(what, path=path, remedy=remedy)
        self.loss = loss


class CheckpointError(BrokenChainError):
    """The file of checkpoints is damaged or was tampered with. The failed call changed nothing."""
