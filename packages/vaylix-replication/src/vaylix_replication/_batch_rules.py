"""The size, the end and the checks of a batch. Unlike the methods of a Struct, these compile."""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias
from zlib import crc32

from vaylix_replication._limits import COUNT_MAX, KIND_MAX, NUMBER_MAX, PAYLOAD_BYTES_MAX
from vaylix_replication.errors import MalformedMessageError

if TYPE_CHECKING:
    from collections.abc import Sequence


# Size of a batch beyond its payload, in memory and on the wire, rounded up.
_OVERHEAD_BYTES: Final = 64
_PACK_HEADER: Final = Struct(">QIQBQ").pack

# Compiled code checks types, and programs pass any of these.
Buffer: TypeAlias = bytes | bytearray | memoryview


class BatchFields(Protocol):
    """A `Batch`, with any buffer as its payload."""

    @property
    def first_index(self) -> int: ...
    @property
    def count(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def kind(self) -> int: ...
    @property
    def timestamp_ms(self) -> int: ...
    @property
    def payload(self) -> Buffer: ...
    @property
    def checksum(self) -> int: ...


def last_index_of(batch: BatchFields) -> int:
    """Return the index of the last entry."""
    return batch.first_index + batch.count - 1


def checksum_of(
    first_index: int, count: int, term: int, kind: int, timestamp_ms: int, payload: Buffer
) -> int:
    """Return the checksum of a batch with these fields."""
    return crc32(payload, crc32(_PACK_HEADER(first_index, count, term, kind, timestamp_ms)))


def fits_checksum(batch: BatchFields) -> bool:
    """Return whether the checksum matches the other fields."""
    return batch.checksum == checksum_of(
        batch.first_index, batch.count, batch.term, batch.kind, batch.timestamp_ms, batch.payload
    )


def check_batches(batches: Sequence[BatchFields], index: int, term: int, term_max: int) -> None:
    """Reject received batches that do not follow an entry, or whose checksum does not match."""
    for batch in batches:
        if batch.first_index != index + 1 or not term <= batch.term <= term_max:
            raise MalformedMessageError("the batches of an append are not contiguous")
        if not fits_checksum(batch):
            raise MalformedMessageError("a batch does not match its checksum")
        index, term = last_index_of(batch), batch.term


def find_fault(batch: BatchFields) -> str | None:
    """Return why peers could not decode a batch, or None if they can."""
    if len(batch.payload) > PAYLOAD_BYTES_MAX:
        return f"its payload has {len(batch.payload)} bytes, more than {PAYLOAD_BYTES_MAX}"
    if not 1 <= batch.count <= COUNT_MAX:
        return f"its count is {batch.count}"
    if not 0 <= batch.kind <= KIND_MAX:
        return f"its kind is {batch.kind}"
    if not 0 <= batch.timestamp_ms <= NUMBER_MAX:
        return f"its timestamp is {batch.timestamp_ms}"
    if not fits_checksum(batch):
        return "its checksum does not match"
    return None


def batch_cost_bytes(batch: BatchFields) -> int:
    """Return the size of a batch for all limits in bytes."""
    return len(batch.payload) + _OVERHEAD_BYTES
