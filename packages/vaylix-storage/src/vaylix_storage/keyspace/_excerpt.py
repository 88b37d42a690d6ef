"""Commands on entries that are kept elsewhere: read there, changed here, written back there.

Thus another database gets the semantics of this one, and no command is written twice.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Final

from vaylix_storage import commands as c
from vaylix_storage.keyspace._glob import Glob
from vaylix_storage.keyspace._keyspace import Keyspace
from vaylix_storage.keyspace._maps import packed, unpacked
from vaylix_storage.keyspace._operations import keys_of, value_keys_of
from vaylix_storage.keyspace._position import position_of
from vaylix_storage.keyspace._results import Result, ScanPage
from vaylix_storage.keyspace._scan import (
    PAGE_KEYS_DEFAULT,
    VISITS_MAX,
    cursor_at,
    position_at,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from vaylix_storage.keyspace._entry import Entry

# Keys that are fetched where a pattern leaves some out.
_FILTERED_KEYS: Final = 1024
# Only names made for it share a position in such numbers; the rest of them is left out.
_FETCHED_KEYS_MAX: Final = 2 * VISITS_MAX
# These commands work on a hash that stays decoded.
_TAKE_UNPACKED: Final = c.MapCommand | c.Expire | c.ExpireAt | c.ExpireIf | c.Persist


class Excerpt:
    """Runs commands on entries that an external database stores.

    An `Entry` is the value of a key with its version and expiry. The caller fetches the entries,
    passes them in, and writes the changes back. So that database gets the semantics of `Keyspace`.
    Nothing is kept between calls. Not thread-safe.
    """

    def __init__(self) -> None:
        # Kept, since a new one costs more than the commands of a small batch. Not native:
        # entries come and go as objects, and results share their values instead of copying them.
        self._keyspace = Keyspace(native=False)

    def apply(
        self,
        commands: Sequence[c.Command],
        entries: Mapping[bytes, Entry],
        now_ms: int,
        revisions: Mapping[int, int] | None = None,
    ) -> tuple[list[Result], dict[bytes, Entry | None]]:
        """Carry out commands on `entries`, which has each existing key that they name.

        Return a result for each command, and the changed entries; None marks a key to remove.

        Each written entry is stamped with a number, its revision. `revisions` maps indexes of
        `commands`, ascending from 0, to these numbers: with `{0: 7, 2: 8}`, the first two commands
        write revision 7, and the others 8. Without `revisions`, all writes get revision 1.
        """
        table = self._keyspace.table
        revisions = revisions or {0: 1}
        starts = [*revisions, len(commands)]
        assert starts[0] == 0
        hashes = {key for key, entry in entries.items() if entry.kind}
        if hashes:
            # A hash is then decoded and encoded once, however many commands use it.
            hashes.difference_update(_packed_keys(commands))
        stored = {**entries, **{key: unpacked(entries[key]) for key in hashes}}
        try:
            for key, entry in stored.items():
                table.put(key, entry)
            results: list[Result] = []
            for start, end in pairwise(starts):
                # Revisions are not enabled in this keyspace, so it never advances them itself.
                table.revision = revisions[start]
                results += self._keyspace.apply(commands[start:end], now_ms, want_results=True)
            changes: dict[bytes, Entry | None] = {}
            for key in {key: None for command in commands for key in keys_of(command)}:
                # At time 0 nothing has expired.
                after = table.find(key, 0)
                if after is not stored.get(key):
                    after = packed(after) if after is not None and key in hashes else after
                    if after != entries.get(key):
                        changes[key] = after
        finally:
            table.clear()
        return results, changes

    def scan(
        self, command: c.Scan, entries: Mapping[bytes, Entry], fetched: int, now_ms: int
    ) -> ScanPage | None:
        """Return the result of a SCAN, from entries that the caller has fetched.

        The caller asks its database for the first `fetched` keys, ordered by `position_of`, from
        `scan_position(command)` on, and passes those that it got as `entries`. The result is None
        if they all have one position and more may follow, since a page ends only between positions.
        The caller then tries again with `fetch_count(command, fetched)` keys.
        """
        position, more = 0, len(entries) >= fetched
        if more:
            # The last position may have keys that are still elsewhere.
            positions = {key: position_of(key) for key in entries}
            position = max(positions.values())
            whole = {key: entries[key] for key, own in positions.items() if own != position}
            if whole:
                entries = whole
            elif fetched < _FETCHED_KEYS_MAX:
                return None
            else:
                position += 1
        table = self._keyspace.table
        try:
            for key, entry in entries.items():
                table.put(key, entry)
            page = self._keyspace.scan(command.cursor, command.pattern, command.count, now_ms)
        finally:
            table.clear()
        return ScanPage(cursor_at(position), page.keys) if more and page.cursor == 0 else page


def _packed_keys(commands: Sequence[c.Command]) -> Iterator[bytes]:
    """Yield the keys whose values a command needs in their stored form."""
    for command in commands:
        inner = command.command if isinstance(command, c.Bounded) else command
        for part in inner.commands if isinstance(inner, c.ExecEach) else (inner,):
            if not isinstance(part, _TAKE_UNPACKED):
                yield from value_keys_of(part)


def fetch_count(command: c.Scan, before: int) -> int:
    """Return how many keys to fetch for `Excerpt.scan`.

    Pass 0 as `before` for the first attempt at a page. If `Excerpt.scan` then returns None, pass
    the count of that attempt to get a larger one.
    """
    if before:
        return _FETCHED_KEYS_MAX
    if command.pattern is not None:
        return _FILTERED_KEYS
    wanted = PAGE_KEYS_DEFAULT if command.count is None else command.count
    return min(max(wanted, 1), VISITS_MAX) + 1


def sparse_prefix(command: c.Scan, entries: Mapping[bytes, Entry], fetched: int) -> bytes:
    """Return the literal prefix of a SCAN if more keys follow and few of these have it, or b""."""
    if command.pattern is None or len(entries) < fetched:
        return b""
    prefix = Glob(command.pattern).prefix
    found = len([key for key in entries if key.startswith(prefix)])
    return prefix if found < min(command.count or PAGE_KEYS_DEFAULT, fetched // 4) else b""


def scan_position(command: c.Scan) -> int:
    """Return the position at which a SCAN continues, as its cursor gives it.

    The position of a key is its 52-bit hash, `position_of(key)`. A SCAN goes through the keys in
    the order of their positions.
    """
    return position_at(command.cursor)
