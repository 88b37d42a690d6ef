"""The digest: a signature over the verified beginning of a log and of its checkpoints.

Hashing the bytes is twenty times faster than verifying them again. The digest is only a cache:
if it is missing, damaged or stale, both files are verified in full. The hashes cover bytes that
this process has verified or written. They are never read back, since another program may have
changed the files meanwhile.
"""

from __future__ import annotations

import hashlib
import re
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from vaylix_audit._checkpoints import CHECKPOINT_BYTES_MAX, NO_CHECKPOINTS, scan_checkpoints
from vaylix_audit._files import read_chunks, replace_file

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_audit._checkpoints import CheckpointScan, Signer
    from vaylix_audit._files import File, FileSystem


# Growth of the log between two digests. A start verifies this much in about 40 ms.
DIGEST_EVERY_BYTES: Final = 1024 * 1024
_PREFIX: Final = b"vaylix audit digest\n"
_FORMAT: Final = b'{"digest_version":1,"checkpoints_bytes":%b,"signature":"%b"}\n'
_LINE: Final = re.compile(re.escape(_FORMAT) % (b"([0-9]{1,18})", b"((?:[0-9a-f]{2})*)"))


@dataclass(frozen=True, slots=True)
class Digest:
    """Running hashes of both files, which begin with the checkpoints that `covered` describes."""

    covered: CheckpointScan = NO_CHECKPOINTS
    # SHA-256 takes twice as long on a processor without instructions for it.
    log: hashlib.blake2b = field(default_factory=hashlib.blake2b)
    checkpoints: hashlib.blake2b = field(default_factory=hashlib.blake2b)

    def message(self) -> bytes:
        """Return the bytes to sign."""
        return _PREFIX + self.log.digest() + self.checkpoints.digest()


def write_digest(
    digest: Digest, checkpoints_bytes: int, path: Path, signer: Signer, file_system: FileSystem
) -> None:
    """Store the digest of the log at `path`. Both hashes must end at the same checkpoint."""
    signature = signer.sign(digest.message()).hex().encode()
    line = _FORMAT % (b"%d" % checkpoints_bytes, signature)
    replace_file(_digest_path(path), [line], file_system)


def read_digest(
    log: File, checkpoints: File, path: Path, signer: Signer, file_system: FileSystem
) -> Digest | None:
    """Return the stored digest if it matches both files. Raises CheckpointError, OSError."""
    with closing(file_system.open_to_read(_digest_path(path))) as file:
        found = _LINE.fullmatch(file.read_at(0, CHECKPOINT_BYTES_MAX))
    if found is None or not 0 < (end := int(found[1])) <= checkpoints.size():
        return None
    # The first checkpoint names the beginning of the log, and the last one the end of the digest.
    first = checkpoints.read_at(0, CHECKPOINT_BYTES_MAX).partition(b"\n")[0]
    tail = b"".join(read_chunks(checkpoints, max(0, end - CHECKPOINT_BYTES_MAX), end))
    last = tail[:-1].rpartition(b"\n")[2]
    scan = scan_checkpoints([first, b"\n", last, b"\n"], signer, path)
    if scan.newest is None:
        return None
    digest = Digest(replace(scan, newest_offset=end - len(last) - 1, end=end))
    for chunk in read_chunks(log, 0, scan.newest.head.size_bytes):
        digest.log.update(chunk)
    for chunk in read_chunks(checkpoints, 0, end):
        digest.checkpoints.update(chunk)
    return digest if signer.verify(digest.message(), bytes.fromhex(found[2].decode())) else None


def _digest_path(path: Path) -> Path:
    return path.with_name(path.name + ".digest")
