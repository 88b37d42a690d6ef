"""SCAN: iterating over the keys in the order of their positions.

A position depends on the key alone (`_position`), so a cursor means the same on every node and
after a restart, and a key that exists during the whole scan is passed exactly once: writes move no
other key. The cursor names the first position not yet visited. It is odd and below 2**53, which
clients that hold numbers as doubles keep as it is. An even or larger one comes from an older
release, whose order was the same: the scan goes on with the first key of that CRC.

A call visits a bounded number of keys and may therefore return a short page; long keys end it
sooner, so that the keys of a page take little more than 1 MiB. To sort a shard counts, too. All
SCANs of a transaction share one bound. Those that come after it is used up return no keys, and the
cursor to go on with.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Final
from zlib import crc32

from vaylix_storage.keyspace._expiry import expiry_item
from vaylix_storage.keyspace._glob import Glob
from vaylix_storage.keyspace._position import LOWER_BITS, POSITION_BITS, position_of
from vaylix_storage.keyspace._results import ScanPage
from vaylix_storage.keyspace._table import SHARD_BITS, SHARD_COUNT, Table

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage.commands import Scan
    from vaylix_storage.keyspace._expiry import ExpiryIndex


PAGE_KEYS_DEFAULT: Final = 10
# Keys visited in one call or transaction; also the longest page.
VISITS_MAX: Final = 4096
# A key on the page counts as one more visit for each 256 bytes.
_VISIT_SHIFT: Final = 8
# To list eight keys, and to filter or sort them, takes as long as one visit.
_SORT_SHIFT: Final = 3
# At worst, to search 64 bytes takes as long as to list a key.
_SEARCH_SHIFT: Final = 6
# Keys of one position come on one page. Only names made for it share one in such numbers: then the
# rest of them is left out.
_SAME_POSITION_VISITS_MAX: Final = 2 * VISITS_MAX
# Small shards are listed together, up to so many keys. No shard of that size is crowded.
_STEP_KEYS_MAX: Final = 256
# A longer page is sorted only if it is the whole scan. To sort takes as long as all the rest.
_SORTED_KEYS_MAX: Final = 256
_SHARD_SHIFT: Final = POSITION_BITS - SHARD_BITS
_CURSOR_MAX: Final = (1 << 53) - 1
# Of the distance that a page has covered, a restricted cursor keeps so many leading bits.
_DISTANCE_BITS: Final = 3


def scan_page(
    table: Table,
    cursor: int,
    pattern: bytes | None,
    count: int | None,
    now_ms: int,
    *,
    visits_max: int,
) -> tuple[ScanPage, int]:
    """Return the next page from `cursor` on, and its cost in key visits.

    A cursor past the end yields the end.
    """
    start = position_at(cursor)
    if visits_max <= 0:
        return postponed(cursor), 0
    page = _Page(table, pattern, count, now_ms, visits_max)
    shard_index = table.next_filled(start >> _SHARD_SHIFT)
    end: int | None = None
    while shard_index < SHARD_COUNT and end is None:
        if (order := table.order_of(shard_index)) is not None:
            end = page.add_in_order(_iterate(order, start))
            shard_index = table.next_filled(shard_index + 1)
        else:
            first = start if start > shard_index << _SHARD_SHIFT else 0
            keys, shard_index = _shards_from(table, shard_index, 0 if first else page.step_keys)
            end = page.add(keys, first)
        if end is None and shard_index < SHARD_COUNT and page.ends_before(shard_index):
            end = shard_index << _SHARD_SHIFT
    if len(page.found) <= _SORTED_KEYS_MAX or (not start and end is None):
        page.found.sort()
    return ScanPage(0 if end is None else cursor_at(end), page.found), page.visits


class _Page:
    """The keys that a SCAN has found so far, and how many it may still visit."""

    def __init__(
        self, table: Table, pattern: bytes | None, count: int | None, now_ms: int, visits_max: int
    ) -> None:
        self._table = table
        self._glob = Glob(b"*" if pattern is None else pattern)
        self._wanted = _wanted(count)
        self._now_ms = now_ms
        self._has_dead = table.due_count(now_ms) > 0
        self._visits_max = visits_max
        self._listed_count = 0
        self.found: list[bytes] = []
        self.visits = 0

    @property
    def is_full(self) -> bool:
        return len(self.found) >= self._wanted or self.visits >= self._visits_max

    def ends_before(self, shard_index: int) -> bool:
        """Return whether the page is full, or is long and had better not split this shard."""
        found, count = len(self.found), self._table.count_in(shard_index)
        return self.is_full or found >= max(self._wanted - count + 1, 2 * count, _STEP_KEYS_MAX)

    @property
    def step_keys(self) -> int:
        """How many keys to list next: as many as the page lacks, or as it has left out so far."""
        lacking = min(self._wanted - len(self.found), self._visits_max - self.visits)
        return min(max(lacking, self._listed_count - len(self.found)), _STEP_KEYS_MAX)

    def add(self, listed: list[bytes], start: int) -> int | None:
        """Visit whole shards from the position `start` on; return where to go on within them."""
        keys, searched_bytes = self._glob.candidates(listed)
        self._listed_count += len(listed)
        self.visits += (len(listed) - len(keys) + (searched_bytes >> _SEARCH_SHIFT)) >> _SORT_SHIFT
        if not keys or (not start and self._add_all(keys)):
            return None
        ordered, cost = _ordered(keys, start)
        self.visits += cost
        return self.add_in_order(ordered)

    def _add_all(self, keys: list[bytes]) -> bool:
        """Visit all of the keys if the page has room for them. They then need no order."""
        size = len(b"".join(keys)) // len(keys)
        cost = len(keys) * (1 + (size >> _VISIT_SHIFT) + (size >> self._glob.cost_shift))
        if len(self.found) + len(keys) > self._wanted or self.visits + cost > self._visits_max:
            return False
        self.visits += cost
        if self._has_dead:
            keys = [key for key in keys if self._table.stamp(key, self._now_ms) is not None]
        self.found += keys if self._glob.is_prefix else filter(self._glob.matches, keys)
        return True

    def add_in_order(self, ordered: Iterable[tuple[int, bytes]]) -> int | None:
        """Visit keys until the page is full, at least one; return the position of the next."""
        last_position = -1
        for position, key in ordered:
            if last_position >= 0 and self.is_full:
                if position != last_position:
                    return position
                if self.visits >= self._visits_max + _SAME_POSITION_VISITS_MAX:
                    return position + 1
            last_position = position
            self.visits += 1 + (len(key) >> self._glob.cost_shift)
            if self._table.stamp(key, self._now_ms) is not None and self._glob.matches(key):
                self.visits += len(key) >> _VISIT_SHIFT
                self.found.append(key)
        return None


def _wanted(count: int | None) -> int:
    return PAGE_KEYS_DEFAULT if count is None else min(max(count, 1), VISITS_MAX)


def restricted_page(command: Scan, page: ScanPage, keys: list[bytes]) -> ScanPage:
    """Return a page with only these of its keys, and a cursor that names no other key.

    The usual cursor is the position of the next key, and so its checksum. This one lies directly
    behind the last of `keys`; without any, it is rounded down.
    """
    if len(keys) <= _SORTED_KEYS_MAX:
        keys.sort()
    # A full page does not tell whether any key follows.
    if page.cursor == 0 and len(keys) < _wanted(command.count):
        return ScanPage(0, keys)
    if keys:
        end = max([position_of(key) for key in keys]) + 1
        return ScanPage(0 if end >> POSITION_BITS else cursor_at(end), keys)
    end = position_at(page.cursor)
    hidden_bits = max(0, (end - position_at(command.cursor)).bit_length() - _DISTANCE_BITS)
    return ScanPage(cursor_at(end >> hidden_bits << hidden_bits), keys)


def postponed(cursor: int) -> ScanPage:
    """Return a page without keys that leads back to where a scan is."""
    return ScanPage(cursor_at(position_at(cursor)), [])


def cursor_at(position: int) -> int:
    """Return the cursor of a scan that goes on at a position."""
    return position << 1 | 1


def position_at(cursor: int) -> int:
    """Return the position at which the scan of a cursor goes on."""
    if cursor & 1 and cursor <= _CURSOR_MAX:
        return cursor >> 1
    return cursor >> 32 << LOWER_BITS


def _shards_from(table: Table, shard_index: int, count: int) -> tuple[list[bytes], int]:
    """Return the keys of a shard, and of more up to `count` in all, and the next filled one."""
    keys: list[bytes] = []
    while True:
        keys += table.keys_in(shard_index)
        shard_index = table.next_filled(shard_index + 1)
        if shard_index >= SHARD_COUNT or len(keys) + table.count_in(shard_index) > count:
            return keys, shard_index


def _ordered(keys: list[bytes], start: int) -> tuple[Iterable[tuple[int, bytes]], int]:
    """Return the keys from a position on, in order, and how many visits that took.

    Where all CRCs differ, the lower parts cannot change the order and are left 0: BLAKE2b costs ten
    times what all the rest does.
    """
    by_crc = dict(zip(map(crc32, keys), keys, strict=True))
    first, lower = divmod(start, 1 << LOWER_BITS)
    if len(by_crc) < len(keys):
        positions = zip(map(position_of, keys), keys, strict=True)
        return sorted(item for item in positions if item[0] >= start), len(keys)
    if lower and first in by_crc and position_of(by_crc[first]) < start:
        first += 1
    crcs = sorted(by_crc)
    del crcs[: bisect_left(crcs, first)]
    return ((crc << LOWER_BITS, by_crc[crc]) for crc in crcs), len(keys) >> _SORT_SHIFT


def _iterate(order: ExpiryIndex, start: int) -> Iterator[tuple[int, bytes]]:
    item = expiry_item(start, b"")
    while items := order.items_from(item):
        for item in items:
            yield int.from_bytes(item[:8], "big"), item[8:]
        item += b"\0"
