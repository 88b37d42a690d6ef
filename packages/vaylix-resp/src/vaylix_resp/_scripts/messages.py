"""What server and worker send to each other, in MessagePack behind a length, and the limits.

The worker begins with one byte: whether its system calls are filtered. Then it answers each `Batch`
with an `Outcome` for each call, as soon as it has one.
"""

from __future__ import annotations

import struct
from typing import Annotated, Final, TypeAlias

import msgspec

SECONDS_MAX: Final = 1.0
MEMORY_BYTES_MAX: Final = 64 * 1024**2
REPLY_BYTES_MAX: Final = 16 * 1024**2
TOKENS_MAX: Final = 50_000
# Of all commands of a script; those that differ only in values and numbers count once.
COMMAND_WORDS_MAX: Final = 16_384
OUTCOME_BYTES_MAX: Final = REPLY_BYTES_MAX + MEMORY_BYTES_MAX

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
    # Key, value, and Unix time of the expiry or 0.
    entries: list[tuple[bytes, bytes | None, int]]
    sources: list[bytes]
    calls: list[Call]


class Outcome(msgspec.Struct, array_like=True, gc=False):
    """The reply of a script, the commands that it has called, and their effect."""

    reply: Annotated[list[Token], msgspec.Meta(max_length=TOKENS_MAX)]
    # For authorization: with keys and options, but without values.
    commands: tuple[Arguments, ...] = ()
    # At most one for each key, of SET, DEL, PEXPIREAT and PERSIST.
    writes: tuple[Arguments, ...] = ()
    is_compiled: bool = True
    # The worker has run out of memory, and ends.
    is_last: bool = False


def frame(message: bytes) -> bytes:
    """Return a message with its length in front."""
    return HEADER.pack(len(message)) + message
