"""Uploads the backfills that close the gaps of a backup. New writes always come first.

1. A backfill is begun only while the chain of the node has all entries, and no piece is on its way.
   Backfills have a task of their own, so one that hangs or fails holds up no piece.
2. A backfill that ends before the window is not uploaded, nor is the rest of its gap.
3. If the store is full, the backfills of each large gap are deleted, and that gap stays.
4. A store need not say that it is full. If it answers reads, but refuses pieces and bases for a
   while, rule 3 applies to the gaps that are not closed. A later start can fill these again.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.files import PieceHead, StoreError
from vaylix_server.backups.continuous.gaps import is_in_log, read_entries
from vaylix_server.backups.continuous.retention import backfills_by_chain, survey

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from vaylix_server.backups.continuous.files import BackupFiles, Origin
    from vaylix_server.backups.continuous.gaps import Gap
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.source import NodeSource
    from vaylix_server.backups.continuous.store_calls import StoreCalls


_TASK: Final = "backfill"
# The backfills of a usual restart are smaller. They would make little room, and an undo needs them.
LARGE_GAP_BYTES: Final = 1024 * 1024
# Longer than the time between two probes of the writer, so the store has answered one meanwhile.
REFUSED_SECONDS: Final = 60.0
# A listing can be long, so a store that stays full is searched for backfills only this often.
_SEARCH_SECONDS: Final = 600.0


class _Shortage(Enum):
    """Why the store counts as full."""

    STATED = auto()
    SUSPECTED = auto()


class _Backfill(NamedTuple):
    file: FileName
    sealed: Sequence[bytes]
    has_more: bool


class Backfiller:
    """The backfills of one node. Used on the loop's thread only; `warn` writes to its log."""

    def __init__(
        self,
        source: NodeSource,
        files: BackupFiles,
        calls: StoreCalls,
        warn: Callable[[str], None],
        *,
        file_bytes: int,
        window_ms: int,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._source, self._files, self._calls, self._warn = source, files, calls, warn
        self._file_bytes, self._window_ms = file_bytes, window_ms
        # The first is being filled.
        self._gaps: list[Gap] = []
        # A failed upload may have arrived, so it is repeated with the same name and content.
        self._unsent: tuple[Gap, _Backfill] | None = None
        # The origin of the node's chain, and the uptime of its last piece.
        self._newest: tuple[Origin, int] | None = None
        self._is_paused = True
        self._step_is_due, self._has_stepped = asyncio.Event(), asyncio.Event()
        self._shortage: _Shortage | None = None
        self._refused_since: float | None = None
        self._search_at = -inf

    def fill(self, gaps: list[Gap]) -> None:
        """Take the gaps that a new chain has found, in place of the earlier ones."""
        self._gaps, self._unsent = gaps, None

    def pause(self) -> None:
        """Begin no further backfill, since new writes are being uploaded."""
        self._is_paused = True

    def resume(self, origin: Origin, uptime_ms: int) -> None:
        """Go on, since the chain has all entries. One backfill follows even if a pause does."""
        self._newest, self._is_paused = (origin, uptime_ms), False
        self._step_is_due.set()

    def needs_log_before(self, index: float = inf) -> bool:
        """Return whether an entry before an index is still to be uploaded; by default, any."""
        return any(gap.next_index < index for gap in self._gaps)

    async def uploaded_before(self, index: float = inf) -> None:
        """Wait until no entry before an index is left to upload, or an upload has failed."""
        while self.needs_log_before(index):
            self._has_stepped.clear()
            await self._has_stepped.wait()
            if self._calls.is_failing(_TASK):
                return

    @contextmanager
    def making_room(self) -> Iterator[None]:
        """Observe the upload of a piece or a base, and make room if the store refuses it."""
        try:
            yield
        except StoreError as error:
            now = self._loop.time()
            self._refused_since = now if self._refused_since is None else self._refused_since
            if error.is_full:
                self._note_shortage(_Shortage.STATED)
            elif now - self._refused_since >= REFUSED_SECONDS:
                self._note_shortage(_Shortage.SUSPECTED)
            raise
        self._refused_since = None

    async def run(self) -> None:
        """Upload and delete backfills until cancelled. A failed step is repeated after `resume`."""
        while True:
            await self._step_is_due.wait()
            self._step_is_due.clear()
            has_worked = await self._calls.attempt(_TASK, self._step())
            if has_worked and self._gaps and not self._is_paused:
                self._step_is_due.set()
            self._has_stepped.set()

    async def _step(self) -> None:
        shortage, self._shortage = self._shortage, None
        if shortage is not None:
            await self._make_room(shortage)
        elif self._gaps and self._newest is not None:
            await self._upload_next(self._gaps[0], *self._newest)

    # Uploads

    async def _upload_next(self, gap: Gap, origin: Origin, uptime_ms: int) -> None:
        if self._unsent is not None and self._unsent[0] is gap:
            _, backfill = self._unsent
        elif (sealed := await self._seal_next(gap, origin, uptime_ms)) is not None:
            backfill = sealed
        else:
            return self._leave(gap)
        self._unsent = gap, backfill
        if backfill.file.time_ms < self._source.position().time_ms - self._window_ms:
            return self._leave(gap)
        # A node may have made room, and then further backfills would follow nothing.
        previous = gap.last_backfill or gap.base
        if not await self._calls.in_store(partial(self._files.exists, previous), _TASK):
            return self._leave(gap)
        return await self._put(gap, backfill)

    async def _seal_next(self, gap: Gap, origin: Origin, uptime_ms: int) -> _Backfill | None:
        source = self._source
        if not await is_in_log(source, gap):
            return None
        if (entries := await read_entries(source, gap, self._file_bytes)) is None:
            return None
        file = gap.base._replace(
            serial=gap.next_index,
            last_index=entries.last_index,
            time_ms=entries.complete_until(gap.base.time_ms - 1),
            uptime_ms=uptime_ms,
            is_base=False,
            is_backfill=True,
        )
        position = source.position()
        head = PieceHead(origin, position.wall_ms, position.source_revision)
        sealed = await self._calls.run(lambda: self._files.seal_piece(file, head, entries.groups))
        return _Backfill(file, sealed, entries.has_more)

    async def _put(self, gap: Gap, backfill: _Backfill) -> None:
        try:
            put = partial(self._files.put, backfill.file, backfill.sealed)
            await self._calls.in_store(put, _TASK)
        except StoreError as error:
            if error.is_full:
                if sum(map(len, backfill.sealed)) >= LARGE_GAP_BYTES:
                    self._give_up(gap, "the backup store is full")
                self._note_shortage(_Shortage.STATED)
            elif error.is_permanent:
                # The store has just accepted a piece, so its policy may refuse only this kind.
                self._give_up(gap, error.reason)
                self._step_is_due.set()
            raise
        self._unsent, self._search_at = None, -inf
        gap.last_backfill = backfill.file
        if not backfill.has_more:
            self._leave(gap)

    def _leave(self, gap: Gap) -> None:
        self._gaps = [each for each in self._gaps if each is not gap]
        if self._unsent is not None and self._unsent[0] is gap:
            self._unsent = None

    def _give_up(self, gap: Gap, cause: str) -> None:
        self._leave(gap)
        self._warn(f"the backup keeps a gap before {time_text(gap.base.time_ms)}: {cause}")

    # Room for new writes

    def _note_shortage(self, shortage: _Shortage) -> None:
        if self._loop.time() >= self._search_at:
            self._shortage = shortage
            self._step_is_due.set()

    async def _make_room(self, shortage: _Shortage) -> None:
        files, in_store = self._files, self._calls.in_store
        # In case the store refuses deletions, too.
        self._search_at = self._loop.time() + REFUSED_SECONDS
        found = await in_store(partial(survey, files, self._source.database(files.key)), _TASK)
        if shortage is _Shortage.SUSPECTED and self._refused_since is None:
            return
        for each in backfills_by_chain(found):
            if each.size_bytes < LARGE_GAP_BYTES:
                continue
            if each.is_closed and shortage is _Shortage.SUSPECTED:
                continue
            # The last goes first. A node that fills this gap then misses it, and stops.
            for file in reversed(each.files):
                await in_store(partial(files.delete, file), _TASK)
            self._warn(
                f"the backup store is full, so {each.size_bytes} bytes of older log entries have "
                f"made room for new writes, and chain {each.chain} begins after a gap; to close "
                "the gap, enlarge the store and restart this node"
            )
        self._search_at = self._loop.time() + _SEARCH_SECONDS
