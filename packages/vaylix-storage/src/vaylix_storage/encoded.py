"""Commands and results as bytes, for callers that want no Python object for each of them.

Commands are those of `vaylix_storage.commands`, each in MessagePack as the log holds it, one behind
the other. `Admission` checks them and returns a `Span`, which the native executor carries out. The
*native executor* is the C implementation of the commands. It needs the package's optional
extension module; `IS_NATIVE` says whether that is in use. Only `PackedMap`, which reads and edits
the value of a hash, works without that module.

Results stand one behind the other, too. Each is a byte for its kind, then big-endian fields:

    0 OK
    1 NOT_FOUND
    2 VALUE     u32 length, bytes
    3 BOOL      u8
    4 COUNT     u64                                  of DEL
    5 INTEGER   i64
    6 VALUES    u32 n, n times NOT_FOUND or VALUE    of MGET and `MapGet`
    7 SUM       i64 value, u8 has a ttl, u64 ttl_ms
    8 ITEMS     u64 now_ms, u32 n, n items
    9 EXEC      u32 n, n results                     also of `ExecEach`
    10 ATOMIC   u64 now_ms, u8 succeeded, u64 revision, u32 n, n results, u32 m, m items

    item        u32 length, key, u64 revision, u64 expires_at_ms, NOT_FOUND or VALUE

`u32` is an unsigned integer of 32 bits, `i64` a signed one of 64, and so on. If a command fails, or
an item holds a hash, `Span.execute` returns all its results as Python objects instead.

`executor_capsule()` lets another native module apply a command to an entry that it holds itself.
It returns a PyCapsule named `vaylix_storage.execute.1`, with a C function that needs the GIL:

    typedef struct { const uint8_t *data; size_t size; } Slice;
    typedef struct { Slice value; uint64_t expires_at_ms; uint8_t kind; } Entry;
    int execute(Slice command, uint64_t now_ms, Entry *entry, Slice *result);

The command must name one key, the empty one. `value.data` is NULL for an absent entry. The function
updates `entry` and sets `result`; their new bytes are valid until the next call. It returns:

    -1  MemoryError is set
    0   the command fails, or is no native command on that key; nothing was set
    1   the entry is unchanged
    2   only its expiry was written
    3   its value was written or deleted
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NoReturn, TypeAlias

from vaylix_storage.keyspace._forms import IS_NATIVE
from vaylix_storage.keyspace._packed_map import PackedMap

__all__ = [
    "IS_NATIVE",
    "LINEARIZABLE_READS",
    "MAPS",
    "NEEDS_REVISIONS",
    "TRANSACTIONS",
    "WRITES",
    "Admission",
    "Cover",
    "PackedMap",
    "Span",
    "decode_results",
    "executor_capsule",
    "skip_command",
]

# The keys that a user may access: a tuple of allowed prefixes, and optionally a function that
# returns whether a key with none of these prefixes is allowed.
Cover: TypeAlias = tuple[tuple[bytes, ...], Callable[[bytes], bool] | None]

# The bit for commands that can change data. The argument `refused` of `Admission.take` is a bitwise
# OR of this bit and those below, and names the commands that the call must not accept.
WRITES: Final = 1
# In `refused` of `Admission.take`: the transactions `Exec` and `ExecEach`.
TRANSACTIONS: Final = 2
# In `refused` of `Admission.take`: `Read`, and an `Atomic` that only reads. These must see every
# write that was acknowledged before they began.
LINEARIZABLE_READS: Final = 4
# In `refused` of `Admission.take`: `Read`, `Atomic`, `Add` and `ExpireAt`, also inside a
# transaction. A data engine that stores no revisions lacks them.
NEEDS_REVISIONS: Final = 8
# In `refused` of `Admission.take`: commands on the fields of a hash, also inside a transaction.
MAPS: Final = 16

if TYPE_CHECKING or IS_NATIVE:
    # `_native.pyi` beside that module documents these.
    from vaylix_storage.keyspace.native._native import (
        Admission,
        Span,
        decode_results,
        executor_capsule,
        skip_command,
    )
else:

    def _refuse(*_arguments: object, **_options: object) -> NoReturn:
        raise NotImplementedError(
            "vaylix-storage runs without its native module; check `IS_NATIVE`, and use "
            "`Keyspace.apply` instead"
        )

    class Span:
        """Consecutive encoded commands that `Admission` has accepted. Needs the native module."""

        __init__ = _refuse

    class Admission:
        """Checks encoded commands, and returns a `Span` of them. Needs the native module."""

        __init__ = _refuse

    decode_results = executor_capsule = skip_command = _refuse
