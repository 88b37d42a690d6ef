"""The batch: the unit that is proposed, persisted, sent, acknowledged, committed and truncated.

A batch holds `count` entries of the log in one opaque payload. It is created by one leader, at one
index, in one term, and is never split or merged afterwards. So two logs that hold the same index in
the same term hold the same batch there, with the same boundaries. All code that handles batches
instead of entries relies on this.

The *core* is the Raft algorithm of this package, `RaftNode`.
"""

from enum import IntEnum
from typing import Annotated, Self

import msgspec

from vaylix_replication._batch_rules import checksum_of, fits_checksum
from vaylix_replication._limits import (
    COUNT_MAX,
    KIND_MAX,
    NAME_BYTES_MAX,
    NUMBER_MAX,
    PAYLOAD_BYTES_MAX,
)
from vaylix_replication.errors import InvalidNameError

# A counter of the protocol: an index, a term, a round, a number of bytes.
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
# The name of a node or of a group; `check_name` checks its bytes.
Identifier = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]


class BatchKind(IntEnum):
    """The kinds of batches that the core interprets. Other numbers belong to the application.

    NOOP changes nothing, CONFIGURATION sets the members, and SEMANTICS switches the state machine
    version: the version of the application's rules for applying entries.
    """

    NOOP = 0
    CONFIGURATION = 3
    SEMANTICS = 4


# The kinds that change the state of the core, and that only the core makes.
CONTROL_KINDS = frozenset((BatchKind.CONFIGURATION.value, BatchKind.SEMANTICS.value))


class Batch(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """`count` entries from `first_index` on, proposed in `term` at `timestamp_ms`.

    `kind` is a `BatchKind` or a number of the application's own. `checksum` identifies the batch:
    two batches with the same index and term and different checksums are corruption.
    """

    first_index: Annotated[int, msgspec.Meta(ge=1, le=2**62)]
    count: Annotated[int, msgspec.Meta(ge=1, le=COUNT_MAX)]
    term: Number
    kind: Annotated[int, msgspec.Meta(ge=0, le=KIND_MAX)]
    timestamp_ms: Number
    payload: Annotated[bytes, msgspec.Meta(max_length=PAYLOAD_BYTES_MAX)]
    checksum: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]

    @property
    def last_index(self) -> int:
        """Index of the last entry of the batch."""
        return self.first_index + self.count - 1

    @classmethod
    def create(
        cls,
        *,
        first_index: int,
        term: int,
        kind: int,
        payload: bytes,
        count: int = 1,
        timestamp_ms: int = 0,
    ) -> Self:
        """Make a batch and compute its checksum."""
        checksum = checksum_of(first_index, count, term, kind, timestamp_ms, payload)
        return cls(first_index, count, term, kind, timestamp_ms, payload, checksum)

    def verify(self) -> bool:
        """Return whether the checksum matches: CRC-32 of the header fields, then the payload.

        The header is first_index u64, count u32, term u64, kind u8, timestamp_ms u64, big endian.
        """
        return fits_checksum(self)


def check_name(name: str) -> None:
    """Raise `InvalidNameError` unless a name is 1 to 255 bytes of UTF-8."""
    try:
        size_bytes = len(name.encode())
    except UnicodeEncodeError as error:
        raise InvalidNameError(f"the name {name!a} is not valid Unicode") from error
    if not 1 <= size_bytes <= NAME_BYTES_MAX:
        raise InvalidNameError(
            f"a name must have 1 to {NAME_BYTES_MAX} bytes of UTF-8, not {size_bytes}"
        )
