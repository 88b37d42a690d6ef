"""The record that ONCE stores under an ordinary key, so that snapshots and dumps carry it.

The value is `MAGIC` and a MessagePack array: digest, whether the guards held, revision, results.

Whoever may write the key can store anything there. So every field is bounded, and the decoder skips
nothing: how deeply nested a value it can skip depends on the stack, in which replicas differ.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import msgspec

from vaylix_storage import commands as c
from vaylix_storage.keyspace._entry import REVISION_MAX
from vaylix_storage.keyspace._operations import OPERATIONS
from vaylix_storage.keyspace._results import Answer, AtomicResult, SimpleResult, Sum

if TYPE_CHECKING:
    from collections.abc import Sequence


MAGIC: Final = b"vaylix-once-1:"

_I64: TypeAlias = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class _RecordedSum(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """No tuple: in a union with a bounded int, msgspec 0.22 crashes the garbage collector."""

    value: _I64
    ttl_ms: c.Unsigned | None


# What commands answer that return no stored value.
_Recorded: TypeAlias = Answer | bool | _I64 | _RecordedSum


class OnceRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The outcome of the request with this digest."""

    digest: bytes
    succeeded: bool
    revision: Annotated[int, msgspec.Meta(ge=0, le=REVISION_MAX)]
    results: tuple[_Recorded, ...]

    def repeat(self, commands: Sequence[c.AtomicPart], now_ms: int) -> AtomicResult | None:
        """Return the reply to a repeat; None if these commands cannot have had such results."""
        if len(self.results) != (len(commands) if self.succeeded else 0):
            return None
        results: list[SimpleResult] = []
        for command, result in zip(commands, self.results, strict=False):
            is_count = OPERATIONS[type(command)].returns.is_count
            if isinstance(result, _RecordedSum) != isinstance(command, c.Add):
                return None
            if isinstance(result, _RecordedSum):
                results.append(Sum(result.value, result.ttl_ms))
            elif is_count and type(result) is int and result < 0:
                return None
            else:
                results.append(result)
        return AtomicResult(
            now_ms, self.succeeded, self.revision, tuple(results), (), is_repeat=True
        )


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(OnceRecord)


def request_digest(
    user: str | None, guards: Sequence[c.Guard], commands: Sequence[c.AtomicPart]
) -> bytes:
    """Return the SHA-256 of the user, guards and commands of an `Atomic`, for `Once.digest`.

    A later `Atomic` with the same idempotency key (`Once.key`) and digest counts as a repeat. It
    does not run, and gets the recorded outcome of the first.
    """
    return sha256(_ENCODER.encode((user, guards, commands))).digest()


def encode_record(digest: bytes, result: AtomicResult) -> bytes:
    """Return the value that records an outcome."""
    results = [(one.value, one.ttl_ms) if isinstance(one, Sum) else one for one in result.results]
    return MAGIC + _ENCODER.encode((digest, result.succeeded, result.revision, results))


def decode_record(value: bytes) -> OnceRecord | None:
    """Return the record that a value holds, or None."""
    if not value.startswith(MAGIC):
        return None
    try:
        return _DECODER.decode(value[len(MAGIC) :])
    except (msgspec.MsgspecError, ValueError):
        return None
