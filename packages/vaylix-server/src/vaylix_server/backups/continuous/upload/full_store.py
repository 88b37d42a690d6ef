"""Deletes backfills from a store that is full, so that new writes have space.

1. If the store says that it is full, the backfills of each gap that is not closed are deleted.
2. A store need not say so. Rule 1 also applies if it refuses new writes for `REFUSED_SECONDS`.
3. A closed gap is history that a restore offers, and the log may have lost its entries. So its
   backfills go only if the store says that it is full, and has refused new writes for that long.
   The largest gap goes first. A bucket may count its usage late, so after any node has deleted
   backfills, closed gaps stay for `RECOUNT_SECONDS`.
4. Backfills of less than `LARGE_GAP_BYTES` for their gap stay, since they would free little space.

This has a task of its own, so an upload that hangs does not delay it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_server.backups.continuous.files import StoreError
from vaylix_server.backups.continuous.upload.retention import survey

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.upload.retention import Survey
    from vaylix_server.backups.continuous.upload.source import NodeSource
    from vaylix_server.backups.continuous.upload.store_calls import StoreCalls


_TASK: Final = "full store"
LARGE_GAP_BYTES: Final = 1024 * 1024
# Longer than the time between two probes of the writer, so the store has answered one meanwhile.
# It is also the pause after a listing that has freed no space.
REFUSED_SECONDS: Final = 60.0
# MinIO takes over a minute to notice a deletion.
RECOUNT_SECONDS: Final = 300.0


class _Backfills(NamedTuple):
    """The backfills of one chain, in order."""

    size_bytes: int
    chain: str
    files: list[FileName]
    # Whether the last one reaches the first base of a chain that a restore can use.
    is_closed: bool


class FullStoreWatch:
    """Observes the uploads of one node. Used on the loop's thread only; `warn` writes its log."""

    def __init__(
        self, source: NodeSource, files: BackupFiles, calls: StoreCalls, warn: Callable[[str], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._source, self._files, self._calls, self._warn = source, files, calls, warn
        self._needs_space = asyncio.Event()
        # Since when no piece or base has arrived, and whether the last refusal said "full".
        self._refused_since, self._says_full = inf, False
        self._list_at = self._recounted_at = -inf
        # The backfills of the last listing since the store began to refuse.
        self._listed: set[FileName] = set()

    @contextmanager
    def uploading_new_writes(self) -> Iterator[None]:
        """Observe the upload of a piece or a base."""
        try:
            yield
        except StoreError as error:
            self._refused_since = min(self._refused_since, self._loop.time())
            self._says_full = error.is_full
            if (error.is_full or self._is_refusal_lasting()) and self._loop.time() >= self._list_at:
                self._needs_space.set()
            raise
        self._refused_since, self._says_full = inf, False
        self._listed = set()
        self._calls.report(_TASK, None)

    @contextmanager
    def uploading_backfill(self) -> Iterator[None]:
        """Observe the upload of a backfill."""
        try:
            yield
        except StoreError as error:
            if error.is_full and self._loop.time() >= self._list_at:
                self._needs_space.set()
            raise
        # The last listing lacks this file.
        self._list_at = -inf

    async def run(self) -> None:
        """Free space whenever an upload has asked for it, until cancelled."""
        while True:
            await self._needs_space.wait()
            await self._calls.attempt(_TASK, self._free_space())
            # An upload that has failed meanwhile may not have seen the freed space.
            self._needs_space.clear()

    def _is_refusal_lasting(self) -> bool:
        return self._loop.time() - self._refused_since >= REFUSED_SECONDS

    async def _free_space(self) -> None:
        files, in_store = self._files, self._calls.in_store
        self._list_at = self._loop.time() + REFUSED_SECONDS
        found = await in_store(partial(survey, files, self._source.database(files.key)), _TASK)
        if self._listed - found.backfills.keys():
            self._recounted_at = self._loop.time() + RECOUNT_SECONDS
        self._listed = set(found.backfills)
        is_full = self._says_full and self._loop.time() >= self._recounted_at
        large = [each for each in _by_chain(found) if each.size_bytes >= LARGE_GAP_BYTES]
        chosen = [each for each in large if not each.is_closed]
        if large and not chosen and is_full and self._is_refusal_lasting():
            chosen = [max(large)]
        for each in chosen:
            # A node that is filling this gap stops when it misses the first file.
            for file in each.files:
                await in_store(partial(files.delete, file), _TASK)
            self._warn(
                f"the backup store is full, so {each.size_bytes} bytes of older log entries have "
                f"been deleted for new writes, and chain {each.chain} begins after a gap; enlarge "
                "the store, and a restart closes the gap if the log still has these entries"
            )
        if chosen:
            self._list_at = -inf


def _by_chain(found: Survey) -> Iterator[_Backfills]:
    by_chain: defaultdict[str, list[FileName]] = defaultdict(list)
    for file in sorted(found.backfills):
        by_chain[file.chain].append(file)
    for name, files in by_chain.items():
        bases = found.chains[name].usable_bases() if name in found.chains else []
        is_closed = any(base.time_ms - 1 == file.time_ms for base in bases[:1] for file in files)
        size_bytes = sum(found.backfills[file].size_bytes for file in files)
        yield _Backfills(size_bytes, name, files, is_closed)
