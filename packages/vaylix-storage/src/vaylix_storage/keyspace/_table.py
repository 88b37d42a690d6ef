"""The map under the keyspace: dict shards, exact totals, the order of expiry, and an undo journal.

Why shards: CPython resizes a dict in one go. One dict of a million keys stops everything for more
than 100 ms when it grows and again when it is cleared; 4096 small dicts never do. A key's shard is
the top bits of CRC-32 of the key: fixed, so that every node scans the keys in the same order.

Keys can be chosen for their CRC, so that one shard gets far more than its share. The keys of such a
crowded shard are also kept in the order of a SCAN, which would have to sort all of them otherwise.

Why many keys are looked up before the first is used: what a random key needs of a large table is in
no cache, and the processor waits for it, unless it can begin with the next key meanwhile. It runs
some five hundred instructions ahead. So loops that do nothing else touch what a batch needs. With
packed entries that gives a fifth more SETs and a quarter more GETs at a million random keys,
nothing at a thousand. Huge pages, other numbers of shards, and changing entries in place gave
little or nothing. A table of packed records in lists would be a little faster still, but a full
garbage collection visits each of its slots (65 ms for a million keys), and uncompiled it is
slower than a dict.

How entries are held: see `_entry` and `_packing`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from zlib import crc32

from vaylix_storage.commands import U64_MAX
from vaylix_storage.errors import StorageBusyError
from vaylix_storage.keyspace._expiry import ExpiryIndex, expiry_item
from vaylix_storage.keyspace._key_index import KeyIndex
from vaylix_storage.keyspace._packing import (
    HEADER,
    HEADER_BYTES,
    PACKED_VALUE_BYTES_MAX,
    VERSION,
    expiry_of,
    live_value,
    pack,
    pack_plain,
    unpack,
    unpack_all,
    value_bytes_of,
    version_of,
)
from vaylix_storage.keyspace._position import position_of
from vaylix_storage.keyspace._shard_iterator import ShardIterator

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_storage.keyspace._entry import Before, Entry, Held, Shard

__all__ = ["SHARD_BITS", "SHARD_COUNT", "SHARD_SHIFT", "Table"]

SHARD_BITS: Final = 12
SHARD_COUNT: Final = 1 << SHARD_BITS
SHARD_SHIFT: Final = 32 - SHARD_BITS

REVISIONS_PER_MS: Final = 1024
# From here on, in the year 2213, time is no floor: 2**50 writes remain below `REVISION_MAX`.
_FLOOR_MS_MAX: Final = (2**53 - 2**50) // REVISIONS_PER_MS

# A shard is crowded when it holds more than this and twice its share.
_CROWD_KEYS_MIN: Final = 1024

# A keyspace this small is cleared in place, which is cheaper than new shards.
_CLEAR_IN_PLACE_KEYS_MAX: Final = 4096


class _Contents:
    """Everything a table held before it was cleared inside a transaction."""

    __slots__ = ("content_bytes", "crowds", "entry_count", "expiry", "index", "shards")

    def __init__(self, table: Table) -> None:
        self.crowds = table.crowds
        self.shards = table.shards
        self.expiry = table.expiry
        self.index = table.index
        self.entry_count = table.entry_count
        self.content_bytes = table.content_bytes


class Table:
    """Key to entry, dead entries included until they are reclaimed.

    `entry_count` and `content_bytes` (keys and values) are exact and include the dead entries.
    Change `shards` through the methods only, or as `fast_path_limits` says.
    """

    __slots__ = (
        "_before",
        "_crowd_keys",
        "_is_watched",
        "_journal",
        "_retired",
        "_view",
        "changed",
        "content_bytes",
        "crowds",
        "entry_count",
        "expired_count",
        "expiry",
        "generation",
        "has_revisions",
        "index",
        "revision",
        "shards",
    )

    def __init__(self) -> None:
        self.shards: list[Shard] = [{} for _ in range(SHARD_COUNT)]
        self.expiry = ExpiryIndex()
        # The keys of crowded shards by their positions, by the number of the shard.
        self.crowds: dict[int, ExpiryIndex] = {}
        self._crowd_keys = _CROWD_KEYS_MIN
        self.entry_count = 0
        self.content_bytes = 0
        # How many dead entries have left memory so far; those that were cleared do not count.
        self.expired_count = 0
        # The revision of the latest command that could write; stored values get it. It stays 1
        # until `has_revisions`.
        self.revision = 1
        self.has_revisions = False
        # The keys in order; None until `build_index`.
        self.index: KeyIndex | None = None
        # While its owner sets a list, and empties it: the keys that commands stored or dropped.
        self.changed: list[bytes] | None = None
        # Counts how often all entries were removed or replaced, which `changed` does not show.
        self.generation = 0
        # Containers that the keyspace does not use any more, freed one at a time.
        self._retired: list[list[Shard] | list[list[bytes]]] = []
        self._journal: list[tuple[bytes, Held | None] | _Contents] | None = None
        # The shards that an open iterator has not passed, by their number.
        self._view: list[Shard | None] | None = None
        # The entries of these shards that have changed since the iteration began, as they were.
        self._before: dict[int, Before] = {}
        # Whether there is a journal or a view: the one check that each write makes.
        self._is_watched = False

    def entries(self) -> dict[bytes, Entry]:
        """Return all entries, dead ones included; one pass over all keys, for checks."""
        entries: dict[bytes, Entry] = {}
        for shard in self.shards:
            entries |= unpack_all(shard)
        return entries

    def find(self, key: bytes, now_ms: int) -> Entry | None:
        """Return the entry of a key that is alive at `now_ms`."""
        held = self._find(key, now_ms)
        return None if held is None else unpack(held)

    def value(self, key: bytes, now_ms: int) -> bytes | None:
        """Return the value of a key that is alive at `now_ms`."""
        held = self.shards[crc32(key) >> SHARD_SHIFT].get(key)
        return None if held is None else live_value(held, now_ms)

    def values(self, keys: list[bytes], now_ms: int) -> list[bytes | None]:
        """Return the values of many keys, None where there is none."""
        return [
            None if held is None else live_value(held, now_ms)
            for held in _look_up(keys, self._shards_of(keys))
        ]

    def held_by(self, keys: list[bytes]) -> list[Held | None]:
        """Return what each key holds, dead or alive."""
        return _look_up(keys, self._shards_of(keys))

    def build_index(self, steps_max: int) -> bool:
        """Add about so many keys to the index; return whether it is complete.

        Writes maintain it from the first call on. `replace_with` may leave it incomplete again.
        """
        if self.index is None:
            self.index = KeyIndex(is_complete=self.entry_count == 0)
        self.index.build(self.shards, steps_max)
        return self.index.is_complete

    def next_version(self, key: bytes, now_ms: int) -> int:
        """Return the version that a write gives to a key."""
        held = self._find(key, now_ms)
        return 1 if held is None else min(version_of(held) + 1, U64_MAX)

    def next_revision(self, now_ms: int) -> int:
        """Advance `revision` for a command that can write, and return it.

        The time is a floor, so that revisions also grow when a database goes back to a backup.
        """
        if self.has_revisions:
            floor = min(now_ms, _FLOOR_MS_MAX) * REVISIONS_PER_MS
            self.revision = floor if floor > self.revision else self.revision + 1
        return self.revision

    def put(self, key: bytes, entry: Entry) -> None:
        """Store an entry, or replace it."""
        self._put(key, pack(entry))

    def set_plain(self, key: bytes, value: bytes, now_ms: int) -> None:
        """Store a value without a time to live."""
        self._put(key, pack_plain(value, self.next_version(key, now_ms), self.revision))

    def set_all(self, keys: list[bytes], values: list[bytes], now_ms: int) -> None:
        """Store values without a time to live, in order, each with a revision of its own.

        It is `set_plain` for each, with the fast path inlined: there is no hotter write.
        """
        if not keys:
            return
        encode_header: Callable[[int, int], bytes] = HEADER.pack
        decode_version: Callable[[bytes], tuple[int]] = VERSION.unpack_from
        step = int(self.has_revisions)
        revision = self.next_revision(now_ms) - step
        shards = self._shards_of(keys)
        # Kept until the end, so that what is replaced is freed in one loop, too.
        before = _look_up(keys, shards)
        new_count = new_bytes = 0
        index = self.index
        if self.changed is not None:
            self.changed += keys
        shard_keys_max, value_bytes_max = self.fast_path_limits()
        for position, key in enumerate(keys):
            revision += step
            value = values[position]
            shard = shards[position]
            # Not from `before`: the same key may have been set a moment ago.
            old = shard.get(key)
            value_bytes = len(value)
            if value_bytes <= value_bytes_max and isinstance(old, bytes):
                version = decode_version(old)[0]
                if version < U64_MAX:
                    version += 1
                shard[key] = encode_header(version, revision) + value
                new_bytes += HEADER_BYTES + value_bytes - len(old)
            elif value_bytes <= value_bytes_max and old is None and len(shard) < shard_keys_max:
                shard[key] = encode_header(1, revision) + value
                if index is not None:
                    index.insert(key)
                new_count += 1
                new_bytes += len(key) + value_bytes
            else:
                self.revision = revision
                self.set_plain(key, value, now_ms)
        self.revision = revision
        self.entry_count += new_count
        self.content_bytes += new_bytes
        before.clear()

    def fast_path_limits(self) -> tuple[int, int]:
        """Return the limits for code that stores packed values in `shards` itself.

        It leaves to `set_plain` a new key in a shard of at least the first number of keys, a value
        longer than the second, and a key that holds an `Entry`. It keeps totals, revision,
        `index` and `changed`.
        """
        shard_keys_max = 0 if self.crowds else self._crowd_keys
        return shard_keys_max, -1 if self._is_watched else PACKED_VALUE_BYTES_MAX

    def drop(self, key: bytes) -> None:
        """Remove the entry of a key, if there is one."""
        shard = self.shards[crc32(key) >> SHARD_SHIFT]
        old = shard.get(key)
        if old is None:
            return
        if self._is_watched:
            self._note_change(key, old)
        del shard[key]
        if self.changed is not None:
            self.changed.append(key)
        if self.index is not None:
            self.index.discard(key)
        if self.crowds:
            self._leave_crowd(key)
        self.entry_count -= 1
        self.content_bytes -= len(key) + value_bytes_of(old)
        expires_at_ms = expiry_of(old)
        if expires_at_ms:
            self.expiry.remove(expires_at_ms, key)

    def clear(self) -> None:
        """Remove everything. What was there is freed later, by `reclaim`."""
        if self.entry_count == 0:
            return
        self.generation += 1
        if self._journal is not None:
            self._journal.append(_Contents(self))
            self._start_afresh()
            return
        if self.entry_count <= _CLEAR_IN_PLACE_KEYS_MAX and self._view is None:
            for shard in self.shards:
                if shard:
                    shard.clear()
            self.expiry.release_blocks()
            self._empty_index()
            self.crowds = {}
            self.entry_count = 0
            self.content_bytes = 0
            return
        self._retire(_Contents(self))
        self._start_afresh()

    def begin(self) -> None:
        """Start to journal changes, so that they can be undone."""
        assert self._journal is None
        self._journal = []
        self._is_watched = True

    def commit(self) -> None:
        """Keep the changes since `begin`."""
        journal = self._journal
        assert journal is not None
        self._journal = None
        self._is_watched = self._view is not None
        for record in journal:
            if isinstance(record, _Contents):
                self._retire(record)

    def roll_back(self) -> None:
        """Undo the changes since `begin`."""
        journal = self._journal
        assert journal is not None
        self._journal = None
        self._is_watched = self._view is not None
        for record in reversed(journal):
            if isinstance(record, _Contents):
                self.shards = record.shards
                self.expiry = record.expiry
                self.index = record.index
                self.crowds = record.crowds
                self.entry_count = record.entry_count
                self.content_bytes = record.content_bytes
            elif record[1] is None:
                self.drop(record[0])
            else:
                self._put(record[0], record[1])

    def reclaim(self, now_ms: int, entries_max: int) -> int:
        """Free at most about `entries_max` dead or cleared entries; return how many were freed.

        Small containers are freed whole, so the bound can be passed by the size of one shard.
        """
        self._crowd_keys = _CROWD_KEYS_MIN + (self.entry_count >> (SHARD_BITS - 1))
        freed = 0
        while self._retired and freed < entries_max:
            containers = self._retired[-1]
            freed += len(containers.pop()) + 1
            if not containers:
                self._retired.pop()
        while freed < entries_max:
            due = self.expiry.pop_due(now_ms, entries_max - freed)
            if not due:
                break
            freed += len(due)
            self.expired_count += len(due)
            self._forget(due)
        return freed

    def _forget(self, keys: list[bytes]) -> None:
        """Remove entries that `expiry` no longer knows."""
        shards = self.shards
        if self._view is not None:
            for key in keys:
                self._save_entry(key, shards[crc32(key) >> SHARD_SHIFT][key])
        for key in keys:
            old = shards[crc32(key) >> SHARD_SHIFT].pop(key)
            self.content_bytes -= len(key) + value_bytes_of(old)
            if self.crowds:
                self._leave_crowd(key)
            if self.index is not None:
                self.index.discard(key)
        self.entry_count -= len(keys)

    def order_of(self, shard_index: int) -> ExpiryIndex | None:
        """Return the keys of a shard by their positions if it is crowded, None otherwise."""
        order = self.crowds.get(shard_index)
        if order is None and len(self.shards[shard_index]) > self._crowd_keys:
            order = self.crowds[shard_index] = ExpiryIndex()
            order.add_many([expiry_item(position_of(key), key) for key in self.shards[shard_index]])
        return order

    def order_crowds(self) -> None:
        """Order all crowded shards, after `adopt` has filled them."""
        self.reclaim(0, 0)
        for shard_index in range(SHARD_COUNT):
            self.order_of(shard_index)

    def _enter_crowd(self, key: bytes) -> None:
        """Note a key that is new in its shard."""
        order = self.crowds.get(crc32(key) >> SHARD_SHIFT)
        if order is None:
            self.order_of(crc32(key) >> SHARD_SHIFT)
        else:
            order.add(position_of(key), key)

    def _leave_crowd(self, key: bytes) -> None:
        """Forget a key that was removed from its shard, and the order of one that is small."""
        shard_index = crc32(key) >> SHARD_SHIFT
        order = self.crowds.get(shard_index)
        if order is not None:
            order.remove(position_of(key), key)
            if len(self.shards[shard_index]) < _CROWD_KEYS_MIN // 2:
                del self.crowds[shard_index]

    def begin_iteration(self) -> ShardIterator:
        """Start to show what the table holds now, shard by shard, while it goes on changing.

        One iterator at a time, and not inside a transaction; StorageBusyError otherwise.
        """
        if self._is_watched:
            raise StorageBusyError("another iteration over this keyspace has not ended yet")
        # A list of references: what this costs does not depend on the number of keys.
        self._view = list(self.shards)
        self._is_watched = True
        self._before = {}
        revision = self.revision if self.has_revisions else 0
        return ShardIterator(self._view, self._before, self._end_iteration, revision)

    def abandon_iteration(self) -> None:
        """End an iteration that an interrupt has left without an owner, if there is one."""
        if self._view is not None:
            self._end_iteration()

    def _end_iteration(self) -> None:
        """Stop to save what is about to change."""
        view = self._view
        assert view is not None
        assert self._journal is None
        self._view = None
        self._before = {}
        self._is_watched = False
        # Shards that were cleared meanwhile may have no other owner. Many of them freed at once
        # would be a stall.
        left = [
            shard
            for shard, current in zip(view, self.shards, strict=True)
            if shard and shard is not current
        ]
        view.clear()
        if left:
            self._retired.append(left)

    def adopt(self, shard_index: int, entries: dict[bytes, Entry]) -> bool:
        """Adopt entries of one shard from a snapshot.

        The caller adds to `expiry` those that expire. Returns False, and leaves the table
        inconsistent, when a key belongs to another shard or is there already.
        """
        assert not self._is_watched
        assert self.index is None
        shard = self.shards[shard_index]
        expected = len(shard) + len(entries)
        for key, entry in entries.items():
            if crc32(key) >> SHARD_SHIFT != shard_index:
                return False
            shard[key] = pack(entry)
            self.content_bytes += len(key) + len(entry.value)
        self.entry_count += len(entries)
        return len(shard) == expected

    def replace_with(self, other: Table) -> None:
        """Hold what another table held, which is left empty; what was here is freed later."""
        assert self._journal is None
        assert not other._is_watched
        self._retire(_Contents(self))
        self._retired += other._retired
        self.shards = other.shards
        self.expiry = other.expiry
        if self.index is not None:
            self.index = other.index or KeyIndex(is_complete=other.entry_count == 0)
        self.generation += 1
        self.crowds = other.crowds
        self.entry_count = other.entry_count
        self.content_bytes = other.content_bytes
        other._retired = []
        other._start_afresh()

    def retire(self, other: Table) -> None:
        """Free what another table holds, later, as `clear` does; it must not be used any more."""
        self._retire(_Contents(other))

    def _find(self, key: bytes, now_ms: int) -> Held | None:
        """Return what a key holds that is alive at `now_ms`."""
        held = self.shards[crc32(key) >> SHARD_SHIFT].get(key)
        return None if held is None or 0 < expiry_of(held) <= now_ms else held

    def _put(self, key: bytes, held: Held) -> None:
        """Store the packed entry of a key, or replace it."""
        shard = self.shards[crc32(key) >> SHARD_SHIFT]
        old = shard.get(key)
        if self._is_watched:
            self._note_change(key, old)
        shard[key] = held
        if self.changed is not None:
            self.changed.append(key)
        expires_at_ms = expiry_of(held)
        if old is None:
            self.entry_count += 1
            self.content_bytes += len(key) + value_bytes_of(held)
            if expires_at_ms:
                self.expiry.add(expires_at_ms, key)
            if self.index is not None:
                self.index.insert(key)
            if self.crowds or len(shard) > self._crowd_keys:
                self._enter_crowd(key)
            return
        self.content_bytes += value_bytes_of(held) - value_bytes_of(old)
        old_expires_at_ms = expiry_of(old)
        if old_expires_at_ms != expires_at_ms:
            if old_expires_at_ms:
                self.expiry.remove(old_expires_at_ms, key)
            if expires_at_ms:
                self.expiry.add(expires_at_ms, key)

    def _note_change(self, key: bytes, old: Held | None) -> None:
        """Note the entry that is about to change for the journal and the iterator."""
        if self._view is not None:
            self._save_entry(key, old)
        if self._journal is not None:
            self._journal.append((key, old))

    def _save_entry(self, key: bytes, old: Held | None) -> None:
        """Save the entry of a key as it is now, if the iterator has not passed it yet.

        A shard that was passed or cleared away is not in the view any more.
        """
        view = self._view
        assert view is not None
        shard_index = crc32(key) >> SHARD_SHIFT
        if view[shard_index] is self.shards[shard_index]:
            self._before.setdefault(shard_index, {}).setdefault(key, old)

    def _shards_of(self, keys: list[bytes]) -> list[Shard]:
        shards, hash_of = self.shards, crc32
        return [shards[hash_of(key) >> SHARD_SHIFT] for key in keys]

    def _start_afresh(self) -> None:
        self.shards = [{} for _ in range(SHARD_COUNT)]
        self.expiry = ExpiryIndex()
        self._empty_index()
        self.crowds = {}
        self.entry_count = 0
        self.content_bytes = 0

    def _empty_index(self) -> None:
        if self.index is not None:
            self.index = KeyIndex(is_complete=True)

    def _retire(self, contents: _Contents) -> None:
        filled = [shard for shard in contents.shards if shard]
        if filled:
            self._retired.append(filled)
        for index in (contents.expiry, contents.index, *contents.crowds.values()):
            blocks = [] if index is None else index.release_blocks()
            if blocks:
                self._retired.append(blocks)


def _look_up(keys: list[bytes], shards: list[Shard]) -> list[Held | None]:
    """Return what each key holds in its shard, in loops as short as can be (see the module)."""
    for key in keys:
        # A string remembers its hash.
        hash(key)
    found: list[Held | None] = []
    for position, shard in enumerate(shards):
        found.append(shard.get(keys[position]))
    return found
