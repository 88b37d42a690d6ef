"""A dump that has passed all checks, whether it is in memory or read again block by block."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from vaylix_storage.errors import BackupError, BackupVerificationError
from vaylix_storage.format._batch import ENTRY_BYTES_MAX
from vaylix_storage.logical_backup._parser import (
    CanonicalReader,
    CutOffError,
    NotCanonicalError,
    Tally,
    VerifyReport,
    check_document,
    chunks_of,
)
from vaylix_storage.logical_backup._restore_batches import batches_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from vaylix_storage.commands import Command
    from vaylix_storage.logical_backup._document import (
        BackupDocument,
        BackupEntry,
        BackupHeader,
        EntryLimits,
    )


# Base64 has four bytes for three.
_ENTRY_TEXT_BYTES_MAX: Final = ENTRY_BYTES_MAX * 4 // 3
_CHANGED: Final = "the dump has changed while it was read; no key was changed, try again"


@dataclass(frozen=True)
class CheckedDump:
    """The facts of a dump at `tally.now_ms`. The limits of its check must fit into a log entry."""

    header: BackupHeader
    tally: Tally
    has_checksum: bool
    chunks: Callable[[], Iterator[list[BackupEntry]]]

    @classmethod
    def of_document(cls, document: BackupDocument, now_ms: int, limits: EntryLimits) -> CheckedDump:
        """Check a document. Raises what `check_document` raises."""
        tally = check_document(document, now_ms, limits)
        return cls(document.header, tally, document.has_checksum, partial(chunks_of, document))

    @classmethod
    def of_blocks(
        cls,
        blocks: Callable[[bool], Iterator[bytes]],
        now_ms: int,
        limits: EntryLimits,
        cut_off: type[BackupError] = BackupVerificationError,
        path: Path | None = None,
    ) -> CheckedDump | None:
        """Check a dump in bounded memory. `blocks` is told whether this is the first reading.

        Returns None for a layout that only `parse_document` reads. Raises BackupFormatError,
        BackupVerificationError for a wrong checksum, and `cut_off` for a dump that lacks its end.
        """
        # A GMAC with a secret key tells a changed block as surely as SHA-256, in a tenth of the
        # time. So the second reading need not repeat any check. The tags never leave the process.
        tag_of = partial(AESGCM(AESGCM.generate_key(128)).encrypt, bytes(12), b"")
        tags: list[bytes] = []

        def first_blocks() -> Iterator[bytes]:
            for block in blocks(True):  # noqa: FBT003
                tags.append(tag_of(block))
                yield block

        def same_blocks() -> Iterator[bytes]:
            for block, tag in zip_longest(blocks(False), tags):  # noqa: FBT003
                if block is None or tag_of(block) != tag:
                    raise BackupVerificationError(_CHANGED, path=path)
                yield block

        def chunks() -> Iterator[list[BackupEntry]]:
            yield from CanonicalReader(same_blocks(), _ENTRY_TEXT_BYTES_MAX).unchecked_chunks()

        tally = Tally(now_ms, limits)
        try:
            reader = CanonicalReader(first_blocks(), _ENTRY_TEXT_BYTES_MAX)
            for chunk in reader.chunks():
                tally.add(chunk)
        except CutOffError:
            raise cut_off(
                f"the dump has no proper end after {tally.entry_count} entries; use a complete one"
            ) from None
        except NotCanonicalError:
            return None
        return cls(reader.header, tally, reader.stated_checksum is not None, chunks)

    def report(self, sha256: str) -> VerifyReport:
        """Return the answer to VERIFY."""
        return self.tally.report(self.header, sha256, has_checksum=self.has_checksum)

    def batches(self, restore_id: bytes) -> Iterator[list[Command]]:
        """Yield the batches of `restore_batches`; each step may read blocks."""
        yield from batches_of(self.chunks(), self.tally.now_ms, restore_id)
