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
# To sort eight keys by their CRC takes as long as one visit.
_SORT_SHIFT: Final = 3
# Keys of one position come on one page. Only names made for it share one in such numbers: then the
# rest of them is left out.
_SAME_POSITION_VISITS_MAX: Final = 2 * VISITS_MAX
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
    page = _Page(pattern, count, now_ms, visits_max)
    shard_index = table.next_filled(start >> _SHARD_SHIFT)
    while shard_index < SHARD_COUNT:
        ordered, cost = _ordered(table, shard_index, start, page.prefix)
        page.visits += cost
        end = page.fill(table, ordered)
        shard_index = table.next_filled(shard_index + 1)
        if end is None and shard_index < SHARD_COUNT and page.is_full:
            end = shard_index << _SHARD_SHIFT
        if end is not None:
            return ScanPage(cursor_at(end), sorted(page.found)), page.visits
    return ScanPage(0, sorted(page.found)), page.visits


def shard_page(table: Table, cursor: int, prefix: bytes) -> tuple[ScanPage, int] | None:
    """Return the keys of the next shard that have a prefix, and the cost in key visits.

    They need no order, which saves most of the time of `scan_page`. Dead keys are among them.
    Returns None for a cursor within a shard, and for a shard that exceeds a page.
    """
    shard_index, offset = divmod(position_at(cursor), 1 << _SHARD_SHIFT)
    shard_index = table.next_filled(shard_index)
    if shard_index >= SHARD_COUNT:
        return ScanPage(0, []), 0
    if offset or table.count_in(shard_index) > VISITS_MAX:
        return None
    shard = table.keys_in(shard_index)
    keys = [key for key in shard if key.startswith(prefix)]
    length_cost = sum([len(key) for key in keys]) >> _VISIT_SHIFT
    if length_cost > VISITS_MAX:
        return None
    end = cursor_at(shard_index + 1 << _SHARD_SHIFT) if shard_index + 1 < SHARD_COUNT else 0
    return ScanPage(end, keys), max(1, len(keys), len(shard) >> _SORT_SHIFT) + length_cost


class _Page:
    """The keys that a SCAN has found so far, and how many it may still visit."""

    __slots__ = ("_glob", "_now_ms", "_visits_max", "_wanted", "found", "prefix", "visits")

    def __init__(
        self, pattern: bytes | None, count: int | None, now_ms: int, visits_max: int
    ) -> None:
        self._glob = None if pattern is None else Glob(pattern)
        self.prefix = b"" if self._glob is None else self._glob.prefix
        self._wanted = _wanted(count)
        self._now_ms = now_ms
        self._visits_max = visits_max
        self.found: list[bytes] = []
        self.visits = 0

    @property
    def is_full(self) -> bool:
        return len(self.found) >= self._wanted or self.visits >= self._visits_max

    def fill(self, table: Table, ordered: Iterable[tuple[int, bytes]]) -> int | None:
        """Visit keys of a shard, at least one; return where to go on, None for its end."""
        last_position = -1
        for position, key in ordered:
            if last_position >= 0 and self.is_full:
                if position != last_position:
                    return position
                if self.visits >= self._visits_max + _SAME_POSITION_VISITS_MAX:
                    return position + 1
            last_position = position
            self.visits += 1
            if table.stamp(key, self._now_ms) is not None and self._matches(key):
                self.visits += len(key) >> _VISIT_SHIFT
                self.found.append(key)
        return None

    def _matches(self, key: bytes) -> bool:
        if self._glob is None:
            return True
        self.visits += len(key) >> self._glob.cost_shift
        return self._glob.matches(key)


def _wanted(count: int | None) -> int:
    return PAGE_KEYS_DEFAULT if count is None else min(max(count, 1), VISITS_MAX)


def restricted_page(command: Scan, page: ScanPage, keys: list[bytes]) -> ScanPage:
    """Return a page with only these of its keys, and a cursor that names no other key.

    The usual cursor is the position of the next key, and so its checksum. This one lies directly
    behind the last of `keys`; without any, it is rounded down.
    """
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


def _ordered(
    table: Table, shard_index: int, start: int, prefix: bytes
) -> tuple[Iterable[tuple[int, bytes]], int]:
    """Return the keys of a shard from a position on, in order, and how many visits that took.

    Keys without the prefix may be left out, which is much cheaper than to visit them.

    Where all CRCs differ and the start has no lower part, the lower parts cannot matter and are
    left 0: BLAKE2b costs ten times what all the rest does.
    """
    order = table.order_of(shard_index)
    if order is not None:
        return _iterate(order, start), 0
    shard = table.keys_in(shard_index)
    cost = len(shard) >> _SORT_SHIFT
    if prefix:
        shard = [key for key in shard if key.startswith(prefix)]
        # A shard without such a key must count, too.
        cost += 1
    hashes = {crc32(key): key for key in shard}
    if len(hashes) == len(shard) and not start & ((1 << LOWER_BITS) - 1):
        positions = ((upper << LOWER_BITS, key) for upper, key in hashes.items())
    else:
        positions = ((position_of(key), key) for key in shard)
        cost = max(cost, len(shard))
    return sorted(item for item in positions if item[0] >= start), cost


def _iterate(order: ExpiryIndex, start: int) -> Iterator[tuple[int, bytes]]:
    item = expiry_item(start, b"")
    while items := order.items_from(item):
        for item in items:
            yield int.from_bytes(item[:8], "big"), item[8:]
        item += b"\0"
