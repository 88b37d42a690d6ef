"""What server and worker send to each other, in MessagePack behind a length, and the limits.

The worker begins with one byte: whether its system calls are filtered. Then it answers each `Batch`
with one `Outcome`. Meanwhile it keeps the position of the running call in a file that both share:
if a script ends the worker, the server knows which it was. All keys are stored keys.
"""

from __future__ import annotations

import struct
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from vaylix_protocol.hashes import KIND

SECONDS_MAX: Final = 1.0
MEMORY_BYTES_MAX: Final = 64 * 1024**2
REPLY_BYTES_MAX: Final = 16 * 1024**2
TOKENS_MAX: Final = 50_000
# A longer list is sent as tokens.
LIST_LENGTH_MAX: Final = 16
CALLS_MAX: Final = 1024
MOVES_MAX: Final = 1024
# Of a status, an error or a number in a reply. Unlike a string, the server must search it.
LINE_BYTES_MAX: Final = 1024**2
# The writes must fit into a log entry, and so are no larger than the reply.
OUTCOME_BYTES_MAX: Final = 2 * REPLY_BYTES_MAX + 2 * 1024**2

HEADER: Final = struct.Struct("<Q")
POSITION_BYTES: Final = 8
# The exit status of a worker whose script has run out of memory.
OUT_OF_MEMORY: Final = 3

# The first byte of an element in RESP3, and its content or its number of elements.
Token: TypeAlias = tuple[bytes, int | bytes]
Arguments: TypeAlias = Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1)]


class Batch(msgspec.Struct, array_like=True):
    """Calls that run in turn, each on what the earlier ones have left of the entries."""

    now_ms: int
    value_bytes_max: int
    # After this time the worker begins no further call.
    seconds_max: float
    # The entries. An expiry is a Unix time, or 0.
    keys: list[bytes]
    values: list[bytes | None]
    expiries: list[int]
    kinds: list[int]
    sources: list[bytes]
    # For each call: the index of its source; whether it only reads; the counts of its keys and
    # arguments; the numbers of its keys, from 1; its arguments.
    operands: list[Any]
    call_count: int
    # These two stay the last fields, since the worker chooses its form by the end of the message.
    compiles_only: bool
    # Asks for `Outcome.commands` of a single call, or for `Outcome.changes` of several.
    is_reported: bool


class Write(msgspec.Struct, array_like=True, gc=False):
    """What scripts have left of a key. Without a value or a deletion, only the expiry is new.

    A deletion has the last value of the key if scripts had changed that key.
    """

    key: bytes
    value: bytes | None = None
    # Unix time, or 0 for never.
    expires_at_ms: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    is_deleted: bool = False
    kind: Annotated[int, msgspec.Meta(ge=0, le=KIND)] = 0


class Tokens(msgspec.Struct, gc=False):
    """A reply that has no shorter form."""

    tokens: Annotated[list[Token], msgspec.Meta(max_length=TOKENS_MAX)]
    # These two are set for an error.
    has_written: bool = False
    is_compiled: bool = True


# True is the status OK.
Reply: TypeAlias = (
    int
    | bytes
    | bool
    | Annotated[list[int | bytes], msgspec.Meta(max_length=LIST_LENGTH_MAX)]
    | Tokens
    | None
)


class Outcome(msgspec.Struct, array_like=True, gc=False):
    """The replies of the first calls, and their effect. The worker drops the other calls."""

    replies: Annotated[list[Reply], msgspec.Meta(min_length=1, max_length=CALLS_MAX)]
    # For authorization: with keys and options, but without values.
    commands: tuple[Arguments, ...] = ()
    # At most one for each key.
    writes: tuple[Write, ...] = ()
    # How long the worker was busy, also with calls that it has dropped.
    seconds: float = 0.0
    # The first renames among the keys of `writes`; see `Entries.moves`.
    moves: Annotated[tuple[tuple[bytes, bytes], ...], msgspec.Meta(max_length=MOVES_MAX)] = ()
    # For the audit log: the keys that each call has changed.
    changes: Annotated[tuple[tuple[bytes, ...], ...], msgspec.Meta(max_length=CALLS_MAX)] = ()


def command_words_max(key_count: int) -> int:
    """Return the limit for `Outcome.commands`; those that differ only in values count once."""
    return 16_384 + 16 * key_count


def frame(message: bytes) -> bytes:
    """Return a message with its length in front."""
    return HEADER.pack(len(message)) + message
