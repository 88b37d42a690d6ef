"""Checkpoints: signed positions of the log, in a file of their own.

Each is one line, in exactly the form of `encode_checkpoint`. The signature covers a prefix, which
no other message has, and the line without the signature. Only the newest checkpoint matters:
through the hash chain it covers all records before it.
"""

from __future__ import annotations

import hmac
import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from vaylix_audit._chain import GENESIS, ChainHead, Line, has_unwritten_sector, split_lines
from vaylix_audit._json import encode_json
from vaylix_audit.errors import NEW_LOG_REMEDY, CheckpointError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path


KEY_BYTES: Final = 32
SIGNATURE_BYTES_MAX: Final = 1024
# Enough for the largest signature in hexadecimal and the other fields.
CHECKPOINT_BYTES_MAX: Final = 4096
_PREFIX: Final = b"vaylix audit checkpoint\n"
_VERSION: Final = 1
# Earlier releases wrote the fraction of a clock that returns a float.
_LINE: Final = re.compile(
    (
        rb'\{"checkpoint_version":1,"sequence":NUMBER,"event_hash":"(\w+)","log_bytes":NUMBER,'
        rb'"timestamp_ms":NUMBER(?:\.[0-9]+)?,'
        rb'"signature_algorithm":(".*"),"signature":"([0-9a-f]*)"\}'
    ).replace(b"NUMBER", b"(0|[1-9][0-9]{0,19})")
)


class Signer(Protocol):
    """Signs checkpoints and verifies their signatures."""

    @property
    def algorithm(self) -> str:
        """The name of the signature algorithm, such as `hmac-sha256`. Each checkpoint stores it."""
        ...

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message, at most `SIGNATURE_BYTES_MAX` long."""
        ...

    def verify(self, message: bytes, signature: bytes) -> bool:
        """Return whether a present or former key of this signer has signed the message."""
        ...


class HmacSigner:
    """Signs with HMAC-SHA-256: the key that verifies can also sign.

    Keys have 32 bytes and must not be used for anything else. `key` signs and verifies.
    `former_keys` only verify, so that checkpoints from before a change of the key stay valid.
    """

    __slots__ = ("_keys",)

    def __init__(self, key: bytes, *, former_keys: Sequence[bytes] = ()) -> None:
        self._keys = (bytes(key), *(bytes(former) for former in former_keys))
        if any(len(known) != KEY_BYTES for known in self._keys):
            raise ValueError(f"a key has {KEY_BYTES} bytes")

    @property
    def algorithm(self) -> str:
        """The name of the signature algorithm, `hmac-sha256`. Each checkpoint stores it."""
        return "hmac-sha256"

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message, 32 bytes."""
        return hmac.digest(self._keys[0], message, "sha256")

    def verify(self, message: bytes, signature: bytes) -> bool:
        """Return whether `signature` was made for `message` with `key` or one of `former_keys`."""
        return any(
            hmac.compare_digest(hmac.digest(key, message, "sha256"), signature)
            for key in self._keys
        )


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A signed statement: at `timestamp_ms` (Unix time) the log was on disk up to `head`."""

    head: ChainHead
    timestamp_ms: int
    algorithm: str
    signature: bytes


@dataclass(frozen=True, slots=True)
class CheckpointScan:
    """What a file of checkpoints holds.

    `base` is where the log begins: after the last record of the file before it, if there was one.
    `newest` begins at byte `newest_offset`. The complete checkpoints end at `end`, which includes
    the newline of the newest even if it is missing (`lacks_newline`). `is_torn`: an incomplete
    checkpoint follows.
    """

    newest: Checkpoint | None
    newest_offset: int
    end: int
    lacks_newline: bool
    is_torn: bool
    base: ChainHead = GENESIS


NO_CHECKPOINTS: Final = CheckpointScan(None, 0, 0, lacks_newline=False, is_torn=False)


def sign_checkpoint(head: ChainHead, timestamp_ms: int, signer: Signer) -> Checkpoint:
    """Make a checkpoint of this position."""
    unsigned = Checkpoint(head, timestamp_ms, signer.algorithm, b"")
    signature = signer.sign(_PREFIX + encode_json(_signed_fields(unsigned)).encode())
    assert len(signature) <= SIGNATURE_BYTES_MAX, "this signature could not be read again"
    return Checkpoint(head, timestamp_ms, signer.algorithm, signature)


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    """Return the line of a checkpoint, with its newline."""
    fields = {**_signed_fields(checkpoint), "signature": checkpoint.signature.hex()}
    return encode_json(fields).encode() + b"\n"


def scan_checkpoints(
    chunks: Iterable[bytes],
    signer: Signer,
    path: Path,
    *,
    after: CheckpointScan = NO_CHECKPOINTS,
    on_valid: Callable[[bytes], None] = lambda _: None,
) -> CheckpointScan:
    """Read and verify the checkpoints that follow `after`, given as chunks of their file in order.

    An incomplete last one, as a crash leaves it, is reported in the result. Raises CheckpointError
    for any other damaged line, a wrong signature, and a checkpoint that precedes the previous one.
    """
    newest, base, newest_offset, end = after.newest, after.base, after.newest_offset, after.end
    lacks_newline = False
    lines = split_lines(chunks, line_bytes_max=CHECKPOINT_BYTES_MAX, offset=end)
    for number, line in enumerate(lines, 1):
        checkpoint = None if line.is_too_long else _decode(line.content)
        if checkpoint is None:
            # Each is synced before the next is written, so only the last can be incomplete.
            if _looks_torn(line) and next(lines, None) is None:
                return CheckpointScan(
                    newest, newest_offset, end, lacks_newline=False, is_torn=True, base=base
                )
            raise _error(number, "is damaged", path)
        if not _is_signed(checkpoint, line.content, signer):
            raise _error(number, "has a wrong signature", path)
        if newest is not None and _is_behind(checkpoint.head, newest.head):
            raise _error(number, "is older than the one before it", path)
        if newest is None and checkpoint.head.size_bytes == 0:
            base = checkpoint.head
        newest, newest_offset, end = checkpoint, line.offset, line.end
        lacks_newline = not line.is_ended
        on_valid(line.content + b"\n")
    return CheckpointScan(newest, newest_offset, end, lacks_newline, is_torn=False, base=base)


def _signed_fields(checkpoint: Checkpoint) -> dict[str, str | int | dict[str, str] | None]:
    return {
        "checkpoint_version": _VERSION,
        "sequence": checkpoint.head.sequence,
        "event_hash": checkpoint.head.event_hash,
        "log_bytes": checkpoint.head.size_bytes,
        "timestamp_ms": checkpoint.timestamp_ms,
        "signature_algorithm": checkpoint.algorithm,
    }


def _is_signed(checkpoint: Checkpoint, line: bytes, signer: Signer) -> bool:
    message = _PREFIX + line.rpartition(b',"signature":')[0] + b"}"
    return checkpoint.algorithm == signer.algorithm and signer.verify(message, checkpoint.signature)


def _decode(line: bytes) -> Checkpoint | None:
    """Return the checkpoint of a line, or None if the line is not exactly one."""
    if (found := _LINE.fullmatch(line)) is None:
        return None
    try:
        algorithm, signature = json.loads(found[5].decode()), bytes.fromhex(found[6].decode())
    except ValueError:
        return None
    head = ChainHead(int(found[1]), found[2].decode(), int(found[3]))
    return Checkpoint(head, int(found[4]), algorithm, signature)


def _looks_torn(line: Line) -> bool:
    return not line.is_too_long and (not line.is_ended or has_unwritten_sector(line))


def _is_behind(head: ChainHead, other: ChainHead) -> bool:
    return head.sequence < other.sequence or head.size_bytes < other.size_bytes


def _error(number: int, what: str, path: Path) -> CheckpointError:
    return CheckpointError(
        f"checkpoint {number} {what}",
        path=path,
        remedy=f"restore the signing key and this file from a copy; without one, {NEW_LOG_REMEDY}",
    )
