"""The record that ONCE stores under an ordinary key, so that snapshots and dumps carry it.

The value is `MAGIC` and a MessagePack array: digest, whether the guards held, revision, results.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from vaylix_storage.keyspace._results import Answer, AtomicResult, SimpleResult, Sum

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_storage import commands as c

__all__ = ["decode_record", "encode_record", "request_digest"]

MAGIC: Final = b"vaylix-once-1:"

# What commands answer that return no stored value.
_Recorded: TypeAlias = Answer | bool | int | Sum


class _Record(msgspec.Struct, frozen=True, array_like=True):
    digest: bytes
    succeeded: bool
    revision: int
    results: tuple[_Recorded, ...]


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(_Record)


def request_digest(
    user: str | None, guards: Sequence[c.Guard], commands: Sequence[c.AtomicPart]
) -> bytes:
    """Return the digest for `Once`, by which a repeat of a request is recognized."""
    return sha256(_ENCODER.encode((user, guards, commands))).digest()


def encode_record(digest: bytes, result: AtomicResult) -> bytes:
    """Return the value that records an outcome."""
    return MAGIC + _ENCODER.encode((digest, result.succeeded, result.revision, result.results))


def decode_record(value: bytes, now_ms: int) -> tuple[bytes, AtomicResult] | None:
    """Return the digest and the reply to a repeat; None if the value is no record."""
    if not value.startswith(MAGIC):
        return None
    try:
        record = _DECODER.decode(value[len(MAGIC) :])
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    results: tuple[SimpleResult, ...] = record.results
    repeat = AtomicResult(now_ms, record.succeeded, record.revision, results, (), is_repeat=True)
    return record.digest, repeat
