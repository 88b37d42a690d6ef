"""Commands and results as bytes, for callers that want no Python object for each of them.

Commands are those of `vaylix_storage.commands`, each in MessagePack as the log holds it, one behind
the other. `Admission` checks them and returns a `Span`, which the native executor carries out. All
of this needs the native module; see `IS_NATIVE`.

Results stand one behind the other, too. Each is a byte for its kind, then big-endian fields:

    0 OK
    1 NOT_FOUND
    2 VALUE     u32 length, bytes
    3 BOOL      u8
    4 COUNT     u64                                  of DEL
    5 INTEGER   i64
    6 VALUES    u32 n, n times NOT_FOUND or VALUE    of MGET
    7 SUM       i64 value, u8 has a ttl, u64 ttl_ms
    8 ITEMS     u64 now_ms, u32 n, n items
    9 EXEC      u32 n, n results
    10 ATOMIC   u64 now_ms, u8 succeeded, u64 revision, u32 n, n results, u32 m, m items

    item        u32 length, key, u64 revision, u64 expires_at_ms, NOT_FOUND or VALUE
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_storage import Keyspace, Result
    from vaylix_storage.commands import Command

    # The prefixes of keys that are allowed, and a test for a key that has none of them.
    Cover = tuple[tuple[bytes, ...], Callable[[bytes], bool] | None]

IS_NATIVE: bool = False

# Kinds of commands, as bits.
WRITES: Final = 1
TRANSACTIONS: Final = 2
# READ, and an ATOMIC that only reads.
LINEARIZABLE_READS: Final = 4
# Those that need state machine version 5, also inside a transaction.
NEEDS_REVISIONS: Final = 8


class Span:
    """Consecutive commands that were admitted."""

    count: int
    write_count: int
    # The offset behind the last command.
    end: int
    # The size of the writes, and the weight of all commands.
    payload_bytes: int
    weight: int
    # How many are `Exec`, and how many commands these hold.
    transaction_count: int
    queued_count: int
    # The tag of the last command; that of the command inside a `Bounded`.
    last_tag: int
    # Set by `execute`: how many ATOMICs had a guard that failed.
    conflict_count: int

    def tags(self) -> bytes:
        """Return the tag of each command."""
        raise NotImplementedError

    def logged(self) -> bytes:
        """Return the writes, as items of the array that the log holds."""
        raise NotImplementedError

    def commands(self) -> list[Command]:
        """Return the commands as objects."""
        raise NotImplementedError

    def execute(self, keyspace: Keyspace, now_ms: int, bytes_max: int = 0) -> bytes | list[Result]:
        """Carry out the commands; results are objects only if one of them is a failure.

        It frees no dead keys: see `Keyspace.reclaim_for`. A read whose reply exceeds the limit of
        the admission fails before it is copied. With `bytes_max`, for reads only, it stops behind
        the result that reaches this size, and the span shrinks to what was carried out.
        """
        raise NotImplementedError


class Admission:
    """Takes the commands that are well-formed, native, and within these limits and permissions.

    Keys must be UTF-8. A write that returns stored data must be in a `Bounded` of at most
    `reply_bytes_max`, and no other may be. `queue_max` is the server's transaction queue length.
    A command weighs 1, or `value_weight` for each value that it can return; each `weight_bytes` of
    writes add 1.
    """

    def __init__(
        self,
        *,
        key_bytes_max: int,
        value_bytes_max: int,
        batch_keys_max: int,
        queue_max: int,
        guards_max: int,
        command_bytes_max: int,
        reply_bytes_max: int,
        readable: Cover | None,
        writable: Cover | None,
        value_weight: int,
        weight_bytes: int,
    ) -> None:
        raise NotImplementedError

    def take(
        self, commands: bytes, offset: int, weight_max: int, refused: int, reads_apart: bool
    ) -> Span | None:
        """Return the commands from `offset` on that pass; None if the first does not.

        It stops at a command of the `refused` kinds, and behind the one that reaches `weight_max`.
        With `reads_apart`, a span that begins with a read ends in front of the first write.
        """
        raise NotImplementedError


def skip_command(commands: bytes, offset: int) -> int:
    """Return the offset behind one MessagePack value; `len(commands)` if it is malformed."""
    raise NotImplementedError


def decode_results(results: bytes) -> Sequence[Result]:
    """Return results as objects."""
    raise NotImplementedError
