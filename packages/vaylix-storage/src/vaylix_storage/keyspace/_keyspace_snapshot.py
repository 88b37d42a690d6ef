"""The keyspace as a section of a snapshot.

The section is a sequence of chunks, each a MessagePack array of `[shard number, {key: [value,
version, expires at ms or 0], ...}]`. A shard is the top 12 bits of CRC-32 of the key. Whole shards
are put together until a chunk has about 64 KiB, or 512 keys; one that is larger than 64 KiB is
spread over several chunks.
So encoder and decoder handle whole dicts; what Python does per key is to pack and unpack entries.

In a keyspace with revisions, the first chunk is the counter, a MessagePack integer, and a revision
above 1 is the fourth field of its entry. Without, the section is what earlier releases can read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from vaylix_storage.errors import CorruptionError
from vaylix_storage.keyspace._entry import REVISION_MAX, Entry, RevisedEntry
from vaylix_storage.keyspace._expiry import expiry_item
from vaylix_storage.keyspace._packing import unpack_all
from vaylix_storage.keyspace._table import SHARD_COUNT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.keyspace._shard_iterator import ShardIterator
    from vaylix_storage.keyspace._table import Table

__all__ = ["CHUNK_BYTES", "KeyspaceDump", "KeyspaceLoader", "load_keyspace_chunk"]

CHUNK_BYTES: Final = 64 * 1024
# Small keys cost time rather than bytes: whole shards are added until there are that many.
_CHUNK_KEYS: Final = 512
# More than MessagePack puts around the key and the value of one entry.
_ENTRY_OVERHEAD_BYTES: Final = 30
_REVISION_BYTES: Final = 9

_ShardIndex = Annotated[int, msgspec.Meta(ge=0, lt=SHARD_COUNT)]
_Counter = Annotated[int, msgspec.Meta(ge=1, le=REVISION_MAX)]
_Shards = list[tuple[_ShardIndex, dict[bytes, RevisedEntry]]]
_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[int | _Shards]] = msgspec.msgpack.Decoder(
    _Counter | _Shards
)


class KeyspaceDump:
    """The chunks of the section, one for each call, from `Keyspace.begin_iteration`.

    A call takes a fraction of a millisecond, but for single entries that are large. It shows the
    keyspace as it was at the beginning and is used by the thread that changes the keyspace, between
    any two changes. Close it when it is given up; coming to the end closes it, too.
    """

    __slots__ = ("_chunk_bytes", "_counter", "_iterator", "_overhead_bytes", "_rest")

    def __init__(self, walk: ShardIterator, chunk_bytes: int = CHUNK_BYTES) -> None:
        self._iterator = walk
        self._chunk_bytes = chunk_bytes
        # 0 once it has been written, or if there is none.
        self._counter = walk.revision
        self._overhead_bytes = _ENTRY_OVERHEAD_BYTES + (_REVISION_BYTES if walk.revision else 0)
        # The rest of a shard that is larger than a chunk.
        self._rest: Iterator[tuple[bytes, Entry]] | None = None

    def next_chunk(self) -> tuple[bytes, int] | None:
        """Return a chunk and the number of its keys; None at the end."""
        if self._counter:
            counter, self._counter = self._counter, 0
            return _ENCODER.encode(counter), 0
        shards: list[tuple[int, dict[bytes, Entry]]] = []
        held_bytes = key_count = 0
        while held_bytes < self._chunk_bytes and key_count < _CHUNK_KEYS:
            if self._rest is not None:
                entries, entry_bytes = self._cut(self._rest)
            else:
                shard = self._iterator.next_shard()
                if shard is None:
                    break
                entries = unpack_all(shard)
                entry_bytes = _encoded_bytes(entries, self._overhead_bytes)
                if entry_bytes > self._chunk_bytes:
                    self._rest = iter(entries.items())
                    continue
            if entries:
                shards.append((self._iterator.shard_index, entries))
            held_bytes += entry_bytes
            key_count += len(entries)
        return (_ENCODER.encode(shards), key_count) if shards else None

    def close(self) -> None:
        """Give up. Allowed at any time, any number of times."""
        self._counter = 0
        self._rest = None
        self._iterator.close()

    def _cut(self, rest: Iterator[tuple[bytes, Entry]]) -> tuple[dict[bytes, Entry], int]:
        """Return the next part of a large shard and its size."""
        part: dict[bytes, Entry] = {}
        part_bytes = 0
        for key, entry in rest:
            part[key] = entry
            part_bytes += len(key) + len(entry.value) + self._overhead_bytes
            if part_bytes >= self._chunk_bytes:
                return part, part_bytes
        self._rest = None
        return part, part_bytes


def _encoded_bytes(entries: dict[bytes, Entry], overhead_bytes: int) -> int:
    """Return about how many bytes entries take in a chunk, and not less than they do."""
    values = sum([len(entry.value) for entry in entries.values()])
    return sum(map(len, entries)) + values + overhead_bytes * len(entries)


class KeyspaceLoader:
    """Fills a keyspace from the chunks of a section, the quickest way: expiries come last.

    The keyspace must have been empty, and must not be used before `finish`. That takes about a
    second for a million keys that expire, and nothing when none do.
    """

    __slots__ = ("_expiring", "_keyspace", "key_count")

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._expiring: list[bytes] = []
        self.key_count = 0

    def add(self, plain: bytes) -> None:
        """Add the entries of one chunk; errors as `load_keyspace_chunk`."""
        self.key_count += _load(self._keyspace.table, plain, self._expiring)

    def finish(self) -> None:
        """Make the keyspace fit for use."""
        self._keyspace.table.expiry.add_many(self._expiring)
        self._keyspace.table.order_crowds()
        self._expiring = []


def load_keyspace_chunk(keyspace: Keyspace, plain: bytes) -> int:
    """Add the entries of one chunk to a keyspace; return how many keys these are.

    Each call leaves the keyspace fit for use and takes a few milliseconds at most, so that a node
    that serves others can load between two requests. Raises CorruptionError, without a location,
    when these are not entries, or not all of them new: the keyspace is of no use then. No iterator
    may be open.
    """
    expiring: list[bytes] = []
    key_count = _load(keyspace.table, plain, expiring)
    keyspace.table.expiry.add_many(expiring)
    return key_count


def _load(table: Table, plain: bytes, expiring: list[bytes]) -> int:
    try:
        shards = _DECODER.decode(plain)
    except msgspec.MsgspecError as error:
        raise CorruptionError(f"a chunk does not hold entries of a keyspace: {error}") from error
    if isinstance(shards, int):
        if table.entry_count:
            raise CorruptionError("the revision counter is not the first chunk of its section")
        table.revision, table.has_revisions = shards, True
        return 0
    key_count = 0
    for shard_index, decoded in shards:
        shard = _checked(decoded, table.revision)
        expiring += [
            expiry_item(entry.expires_at_ms, key)
            for key, entry in shard.items()
            if entry.expires_at_ms
        ]
        key_count += len(shard)
        if not table.adopt(shard_index, shard):
            raise CorruptionError("a chunk holds a key twice, or one of another shard")
    return key_count


def _checked(decoded: dict[bytes, RevisedEntry], counter: int) -> dict[bytes, Entry]:
    """Return decoded entries in the form in which a table holds them."""
    entries: dict[bytes, Entry] = {}
    for key, entry in decoded.items():
        revision = entry.revision
        if revision > counter:
            raise CorruptionError("a chunk holds a revision above the counter of its keyspace")
        entries[key] = (
            entry if revision > 1 else Entry(entry.value, entry.version, entry.expires_at_ms)
        )
    return entries
