"""Uploads the backfills that close the gaps of a backup. New writes always come first.

1. A backfill is begun only while the chain of the node has all entries, and no piece is on its way.
   Backfills have a task of their own, so one that hangs or fails holds up no piece.
2. A backfill that ends before the window is not uploaded, nor is the rest of its gap.
3. A gap stays if the store is full, or denies its backfills. `full_store` frees space again.
"""

from __future__ import annotations

import asyncio
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.files import DamagedFileError, PieceHead, StoreError
from vaylix_server.backups.continuous.upload.full_store import LARGE_GAP_BYTES
from vaylix_server.backups.continuous.upload.gaps import is_in_log, read_entries

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_server.backups.continuous.files import BackupFiles, Genesis
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.upload.full_store import FullStoreWatch
    from vaylix_server.backups.continuous.upload.gaps import Gap
    from vaylix_server.backups.continuous.upload.source import NodeSource
    from vaylix_server.backups.continuous.upload.store_calls import StoreCalls


_TASK: Final = "backfill"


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
        watch: FullStoreWatch,
        warn: Callable[[str], None],
        *,
        file_bytes: int,
        window_ms: int,
    ) -> None:
        self._source, self._files, self._calls = source, files, calls
        self._watch, self._warn = watch, warn
        self._file_bytes, self._window_ms = file_bytes, window_ms
        # The first is being filled.
        self._gaps: list[Gap] = []
        # A failed upload may have arrived, so it is repeated with the same name and content.
        self._unsent: tuple[Gap, _Backfill] | None = None
        # The genesis of the node's chain, and the uptime of its last piece.
        self._newest: tuple[Genesis, int] | None = None
        self._is_paused = True
        self._step_is_due, self._has_stepped = asyncio.Event(), asyncio.Event()

    def fill(self, gaps: list[Gap]) -> None:
        """Take the gaps that a new chain has found, instead of the earlier ones."""
        self._gaps, self._unsent = gaps, None

    def pause(self) -> None:
        """Begin no further backfill, since new writes are being uploaded."""
        self._is_paused = True

    def resume(self, genesis: Genesis, uptime_ms: int) -> None:
        """Go on, since the chain has all entries. One backfill follows even if a pause does."""
        self._newest, self._is_paused = (genesis, uptime_ms), False
        self._step_is_due.set()

    def needs_log_before(self, index: float = inf) -> bool:
        """Return whether an entry before an index is still to be uploaded; by default, any."""
        return any(gap.next_index < index for gap in self._gaps)

    @property
    def is_failing(self) -> bool:
        """Whether the last upload has failed, or the present one hangs."""
        return self._calls.is_failing(_TASK)

    async def uploaded_before(self, index: float = inf) -> None:
        """Wait until no entry before an index is left to upload, or an upload has failed."""
        while self.needs_log_before(index):
            self._has_stepped.clear()
            await self._has_stepped.wait()
            if self.is_failing:
                return

    async def run(self) -> None:
        """Upload backfills until cancelled. A failed upload is repeated after `resume`."""
        while True:
            await self._step_is_due.wait()
            self._step_is_due.clear()
            has_worked = await self._calls.attempt(_TASK, self._step())
            if has_worked and self._gaps and not self._is_paused:
                self._step_is_due.set()
            self._has_stepped.set()

    async def _step(self) -> None:
        if self._gaps and self._newest is not None:
            await self._upload_next(self._gaps[0], *self._newest)

    async def _upload_next(self, gap: Gap, genesis: Genesis, uptime_ms: int) -> None:
        if self._unsent is not None and self._unsent[0] is gap:
            _, backfill = self._unsent
        elif (sealed := await self._seal_next(gap, genesis, uptime_ms)) is not None:
            backfill = sealed
        else:
            return self._leave(gap)
        self._unsent = gap, backfill
        if backfill.file.time_ms < self._source.position().time_ms - self._window_ms:
            return self._leave(gap)
        # A node may have freed space, and then further backfills would follow nothing.
        first = gap.backfills[0] if gap.backfills else gap.base
        if not await self._calls.in_store(partial(self._files.exists, first), _TASK):
            return self._leave(gap)
        return await self._put(gap, backfill)

    async def _seal_next(self, gap: Gap, genesis: Genesis, uptime_ms: int) -> _Backfill | None:
        source = self._source
        await self._date_base(gap)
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
        head = PieceHead(genesis, position.wall_ms, position.source_revision)
        sealed = await self._calls.run(lambda: self._files.seal_piece(file, head, entries.groups))
        return _Backfill(file, sealed, entries.has_more)

    async def _date_base(self, gap: Gap) -> None:
        """Read the time of the last entry from the base of another process."""
        if gap.base_bytes is not None and gap.last_entry_ms is None:
            read = partial(self._files.meta, gap.base, gap.base_bytes)
            try:
                gap.last_entry_ms = (await self._calls.in_store(read, _TASK)).timestamp_ms
            except (DamagedFileError, StoreError) as error:
                # A store can deny the read of one old file, for example after it has archived it.
                if isinstance(error, StoreError) and not error.is_permanent:
                    raise
                # No entry has this time.
                gap.last_entry_ms = -1

    async def _put(self, gap: Gap, backfill: _Backfill) -> None:
        put = partial(self._files.put, backfill.file, backfill.sealed)
        try:
            with self._watch.uploading_backfill():
                await self._calls.in_store(put, _TASK)
        except StoreError as error:
            is_large = sum(map(len, backfill.sealed)) >= LARGE_GAP_BYTES
            # The store has just accepted a piece, so its policy may deny only this kind of file.
            if is_large if error.is_full else error.is_permanent:
                self._leave(gap)
                end = time_text(gap.base.time_ms)
                self._warn(f"the backup keeps a gap before {end}, since {error.reason}")
                self._step_is_due.set()
            raise
        self._unsent = None
        gap.backfills.append(backfill.file)
        if not backfill.has_more:
            self._leave(gap)

    def _leave(self, gap: Gap) -> None:
        self._gaps = [each for each in self._gaps if each is not gap]
        if self._unsent is not None and self._unsent[0] is gap:
            self._unsent = None
