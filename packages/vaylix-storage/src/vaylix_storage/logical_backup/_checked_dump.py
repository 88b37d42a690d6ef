"""A dump that has passed all checks, whether it is in memory or read again block by block."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from vaylix_storage.errors import BackupError, BackupFormatError, BackupVerificationError
from vaylix_storage.format._batch import ENTRY_BYTES_MAX
from vaylix_storage.logical_backup._parser import (
    CanonicalReader,
    CutOffError,
    NotCanonicalError,
    VerifyReport,
    check_document,
)
from vaylix_storage.logical_backup._restore_batches import batches_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from vaylix_storage.commands import Command
    from vaylix_storage.logical_backup._document import (
        BackupDocument,
        BackupEntry,
        BackupHeader,
        EntryLimits,
    )


# Base64 has four bytes for three.
_ENTRY_TEXT_BYTES_MAX: Final = ENTRY_BYTES_MAX * 4 // 3
CHANGED: Final = "the dump has changed while it was read; no key was changed, try again"


@dataclass(frozen=True, kw_only=True)
class CheckedDump:
    """The facts of a dump at `now_ms`. The limits of its check must fit into a log entry."""

    header: BackupHeader
    now_ms: int
    entry_count: int
    live_count: int
    # Of the live entries that are no strings.
    typed_count: int
    content_bytes: int
    has_checksum: bool
    entries: Callable[[], Iterable[BackupEntry]]

    @classmethod
    def of_document(cls, document: BackupDocument, now_ms: int, limits: EntryLimits) -> CheckedDump:
        """Check a document. Raises what `check_document` raises."""
        return cls(
            header=document.header,
            now_ms=now_ms,
            entry_count=len(document.entries),
            live_count=check_document(document, now_ms, limits),
            typed_count=sum(entry.is_live(now_ms) for entry in document.entries if entry.kind),
            content_bytes=sum(
                len(entry.key) + len(entry.value)
                for entry in document.entries
                if entry.is_live(now_ms)
            ),
            has_checksum=document.has_checksum,
            entries=lambda: document.entries,
        )

    @classmethod
    def of_blocks(
        cls,
        blocks: Callable[[], Iterator[bytes]],
        now_ms: int,
        limits: EntryLimits,
        cut_off: type[BackupError] = BackupVerificationError,
    ) -> CheckedDump | None:
        """Check a dump in bounded memory; `blocks` must raise at the end if its bytes have changed.

        Returns None for a layout that only `parse_document` reads. Raises BackupFormatError,
        BackupVerificationError for a wrong checksum, and `cut_off` for a dump that lacks its end.
        """

        def entries() -> Iterator[BackupEntry]:
            try:
                for chunk in CanonicalReader(blocks(), _ENTRY_TEXT_BYTES_MAX).chunks():
                    yield from chunk
            except NotCanonicalError:
                raise BackupVerificationError(CHANGED) from None

        entry_count = live_count = typed_count = content_bytes = 0
        try:
            reader = CanonicalReader(blocks(), _ENTRY_TEXT_BYTES_MAX)
            for entry in chain.from_iterable(reader.chunks()):
                if entry.is_live(now_ms):
                    if (fault := limits.fault_of(entry)) is not None:
                        raise BackupFormatError(f"entry {entry_count}: {fault}")
                    live_count += 1
                    typed_count += bool(entry.kind)
                    content_bytes += len(entry.key) + len(entry.value)
                entry_count += 1
        except CutOffError:
            raise cut_off(
                f"the dump has no proper end after {entry_count} entries; use a complete one"
            ) from None
        except NotCanonicalError:
            return None
        return cls(
            header=reader.header,
            now_ms=now_ms,
            entry_count=entry_count,
            live_count=live_count,
            typed_count=typed_count,
            content_bytes=content_bytes,
            has_checksum=reader.has_checksum,
            entries=entries,
        )

    def report(self, sha256: str) -> VerifyReport:
        """Return the answer to VERIFY."""
        return VerifyReport(
            self.live_count,
            self.entry_count,
            sha256,
            self.header.warning or None,
            self.has_checksum,
            self.header.created_at_ms,
        )

    def batches(self, restore_id: bytes) -> Iterator[list[Command]]:
        """Yield the batches of `restore_batches`; each step may read blocks."""
        yield from batches_of(self.entries(), self.now_ms, restore_id)
