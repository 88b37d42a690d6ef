"""The keyspace as a section of a snapshot.

The section is a sequence of chunks, each a MessagePack array of `[shard number, {key: [value,
version, expires at ms or 0], ...}]`. A shard is the top 12 bits of CRC-32 of the key. Whole shards
are put together until a chunk has about 64 KiB, or 512 keys; one that is larger than 64 KiB is
spread over several chunks.
The maps are the work of the table: the native one makes no object for a key.

In a keyspace with revisions, the first chunk is the counter, a MessagePack integer, and a revision
above 1 is the fourth field of its entry. Without, the section is what earlier releases can read.
While the revision clock has a lead, the first chunk is a map of counter and lead instead.

An entry that is no string has five fields, the last being its kind. Earlier releases refuse it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from vaylix_storage.errors import CorruptionError
from vaylix_storage.keyspace._entry import REVISION_MAX
from vaylix_storage.keyspace._table import MALFORMED, REVISION_TIME_MS_MAX, SHARD_COUNT

if TYPE_CHECKING:
    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.keyspace._shard_iterator import ShardIterator


CHUNK_BYTES: Final = 64 * 1024
# Small keys cost time rather than bytes: whole shards are added until there are that many.
_CHUNK_KEYS: Final = 512
# More than MessagePack puts around the key and the value of one entry.
_ENTRY_OVERHEAD_BYTES: Final = 30
_REVISION_BYTES: Final = 9

_ShardIndex = Annotated[int, msgspec.Meta(ge=0, lt=SHARD_COUNT)]
_Counter = Annotated[int, msgspec.Meta(ge=1, le=REVISION_MAX)]
_Shards = list[tuple[_ShardIndex, msgspec.Raw]]


class _Revisions(msgspec.Struct, frozen=True):
    counter: _Counter
    lead_ms: Annotated[int, msgspec.Meta(ge=0, le=REVISION_TIME_MS_MAX)]


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[int | _Revisions | _Shards]] = msgspec.msgpack.Decoder(
    _Counter | _Revisions | _Shards
)


class KeyspaceDump:
    """Encodes a keyspace for a snapshot, one chunk for each call of `next_chunk`.

    It reads the iterator that `Keyspace.begin_iteration` returns.

    A call takes a fraction of a millisecond, unless a single entry is large. The chunks show the
    keyspace as it was when the iteration began. Use this object in the thread that changes the
    keyspace, between any two changes. Call `close` to stop early. Once `next_chunk` has returned
    None, that is not needed.
    """

    __slots__ = ("_chunk_bytes", "_counter", "_iterator", "_overhead_bytes")

    def __init__(self, walk: ShardIterator, chunk_bytes: int = CHUNK_BYTES) -> None:
        self._iterator = walk
        self._chunk_bytes = chunk_bytes
        # 0 once it has been written, or if there is none.
        self._counter = walk.revision
        self._overhead_bytes = _ENTRY_OVERHEAD_BYTES + (_REVISION_BYTES if walk.revision else 0)

    def next_chunk(self) -> tuple[bytes, int] | None:
        """Return a chunk and the number of its keys; None at the end."""
        if self._counter:
            counter, self._counter = self._counter, 0
            lead_ms = self._iterator.revision_lead_ms
            return _ENCODER.encode(_Revisions(counter, lead_ms) if lead_ms else counter), 0
        shards: list[tuple[int, object]] = []
        held_bytes = key_count = 0
        while held_bytes < self._chunk_bytes and key_count < _CHUNK_KEYS:
            part = self._iterator.next_part(self._chunk_bytes, self._overhead_bytes)
            if part is None:
                break
            entries, part_count, part_bytes = part
            shards.append((self._iterator.shard_index, entries))
            held_bytes += part_bytes
            key_count += part_count
        return (_ENCODER.encode(shards), key_count) if shards else None

    def close(self) -> None:
        """Stop before the end. Allowed at any time, any number of times."""
        self._counter = 0
        self._iterator.close()


class KeyspaceLoader:
    """Fills an empty keyspace from a snapshot's chunks. Call `finish` before using the keyspace."""

    __slots__ = ("_keyspace", "key_count")

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self.key_count = 0

    def add(self, plain: bytes) -> None:
        """Add the entries of one chunk from `KeyspaceDump`.

        Raises CorruptionError if the chunk is malformed or repeats a key.
        """
        self.key_count += load_keyspace_chunk(self._keyspace, plain)

    def finish(self) -> None:
        """End the load, after the last chunk.

        SCAN needs the keys of each shard (a hash partition of the keys) in order. This call sorts
        the large shards in advance, so that no SCAN is delayed by that.
        """
        table = self._keyspace.table
        # This frees nothing, but sets the size from which a shard is crowded.
        table.reclaim(0, 0)
        shard_index = -1
        while (shard_index := table.next_filled(shard_index + 1)) < SHARD_COUNT:
            table.order_of(shard_index)


def load_keyspace_chunk(keyspace: Keyspace, plain: bytes) -> int:
    """Add the entries of one chunk to a keyspace; return how many keys these are.

    Each call leaves the keyspace fit for use and takes a few milliseconds at most, so that a node
    that serves others can load between two requests. Raises CorruptionError, without path or
    offset, if the chunk is malformed or repeats a key: the keyspace is of no use then. No iteration
    over the keyspace may be open.
    """
    table = keyspace.table
    try:
        shards = _DECODER.decode(plain)
    except msgspec.MsgspecError as error:
        raise CorruptionError(f"{MALFORMED}: {error}") from error
    if isinstance(shards, int):
        shards = _Revisions(shards, 0)
    if isinstance(shards, _Revisions):
        if table.entry_count:
            raise CorruptionError("the revision counter is not the first chunk of its section")
        table.revision, table.has_revisions = shards.counter, True
        table.revision_lead_ms = shards.lead_ms
        return 0
    count_before = table.entry_count
    for shard_index, encoded in shards:
        fault = table.adopt(shard_index, bytes(encoded))
        if fault is not None:
            raise CorruptionError(fault)
    return table.entry_count - count_before
