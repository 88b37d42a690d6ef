"""What server and worker send to each other, in MessagePack behind a length, and the limits.

The worker begins with one byte: whether its system calls are filtered. Then it answers each `Batch`
with an `Outcome` for each call, as soon as it has one: if a script kills the worker, the server
knows which it was, and the earlier ones keep their results. All keys are stored keys.
"""

from __future__ import annotations

import struct
from typing import Annotated, Final, TypeAlias

import msgspec

SECONDS_MAX: Final = 1.0
MEMORY_BYTES_MAX: Final = 64 * 1024**2
REPLY_BYTES_MAX: Final = 16 * 1024**2
TOKENS_MAX: Final = 50_000
# Of a status, an error or a number in a reply. Unlike a string, the server must search it.
LINE_BYTES_MAX: Final = 1024**2
# The writes must fit into a log entry, and so are no larger than the reply.
OUTCOME_BYTES_MAX: Final = 2 * REPLY_BYTES_MAX + 2 * 1024**2

HEADER: Final = struct.Struct("<Q")

# The first byte of an element in RESP3, and its content or its number of elements.
Token: TypeAlias = tuple[bytes, int | bytes]
Arguments: TypeAlias = Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1)]


class Call(msgspec.Struct, array_like=True, gc=False):
    """One run of the script at an index of `Batch.sources`."""

    source: int
    keys: list[bytes]
    arguments: list[bytes]
    is_read_only: bool
    compile_only: bool


class Batch(msgspec.Struct, array_like=True):
    """Calls that run in turn, each on what the earlier ones have left of the entries."""

    now_ms: int
    value_bytes_max: int
    # After this time the worker begins no further call.
    seconds_max: float
    # Key, value, and Unix time of the expiry or 0.
    entries: list[tuple[bytes, bytes | None, int]]
    sources: list[bytes]
    calls: list[Call]


class Write(msgspec.Struct, array_like=True, gc=False):
    """What a script has left of a key. Without a value or a deletion, only the expiry is new."""

    key: bytes
    value: bytes | None = None
    # Unix time, or 0 for never.
    expires_at_ms: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    is_deleted: bool = False


class Outcome(msgspec.Struct, array_like=True, gc=False):
    """The reply of a script, the commands that it has called, and their effect."""

    reply: Annotated[list[Token], msgspec.Meta(max_length=TOKENS_MAX)]
    # For authorization: with keys and options, but without values.
    commands: tuple[Arguments, ...] = ()
    # At most one for each key.
    writes: tuple[Write, ...] = ()
    is_compiled: bool = True
    # The batch has used up its time, and the worker drops the remaining calls.
    ends_batch: bool = False
    # The worker has run out of memory, and ends.
    is_last: bool = False


def command_words_max(key_count: int) -> int:
    """Return the limit for `Outcome.commands`; those that differ only in values count once."""
    return 16_384 + 16 * key_count


def frame(message: bytes) -> bytes:
    """Return a message with its length in front."""
    return HEADER.pack(len(message)) + message
