"""The core of a store: a log, and the keyspace that it describes.

A write is encoded, appended to the log and synced, and only then applied to memory. The caller
holds the lock of the store for each method.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.errors import EntryTooLargeError, LogClosedError, LogPoisonedError
from vaylix_storage.format._batch import Batch, BatchKind
from vaylix_storage.store._arguments import check_time
from vaylix_storage.store._state import MARKER, MARKER_KIND, encode_for_log

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_storage.commands import Command
    from vaylix_storage.directory._engine import Engine
    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.keyspace._results import Result


class Core:
    """An open directory with the state that was rebuilt from it."""

    __slots__ = ("_clock", "_failure", "_is_closed", "_now_ms", "engine", "entry_ms", "keyspace")

    def __init__(
        self, engine: Engine, keyspace: Keyspace, now_ms: Callable[[], int], entry_ms: int
    ) -> None:
        self.engine = engine
        self.keyspace = keyspace
        self._clock = now_ms
        # The time of the last entry. No answer and no entry may have an earlier one.
        self._now_ms = self.entry_ms = entry_ms
        self._is_closed = False
        self._failure: BaseException | None = None

    @property
    def last_index(self) -> int:
        """The last entry of the log."""
        return self.engine.log.last_index

    def check_not_closed(self) -> None:
        """Raise LogClosedError after `close`."""
        if self._is_closed:
            raise LogClosedError("the store has been closed", remedy="open it again")

    def check_usable(self) -> None:
        """Raise LogClosedError after `close`, and LogPoisonedError after a failed write."""
        self.check_not_closed()
        if self._failure is not None:
            cause = str(self._failure) or type(self._failure).__name__
            raise LogPoisonedError(
                f"the store stopped at an earlier failure: {cause}",
                remedy="open it again; recovery reads back what is on the disk",
            ) from self._failure

    def read_clock(self) -> int:
        """Return what the clock of the user says, checked."""
        now_ms = self._clock()
        check_time(now_ms)
        return now_ms

    def read_time(self) -> int:
        """Return the time of a read."""
        self.check_not_closed()
        self._now_ms = max(self._now_ms, self.read_clock())
        return self._now_ms

    def write_time(self) -> int:
        """Return the time of a write."""
        self.check_usable()
        return self.read_time()

    def log_and_apply(self, parts: Sequence[list[Command]], now_ms: int) -> list[Result]:
        """Make each part a batch of the log; when all are on the disk, apply them."""
        if not self.keyspace.table.has_revisions:
            self.append_marker(now_ms)
        log = self.engine.log
        last_index = log.last_index
        results: list[Result] = []
        has_begun = False
        try:
            for part in parts:
                batch = self._batch_of(BatchKind.KEYSPACE, len(part), encode_for_log(part))
                has_begun = True
                log.append([batch])
            log.sync()
            for part in parts:
                results += self.keyspace.apply(part, now_ms, want_results=True)
            self.entry_ms = now_ms
        except BaseException as error:
            # Memory may be behind the log now, unless a batch was refused before all others.
            is_refused = isinstance(error, EntryTooLargeError) and log.last_index == last_index
            if has_begun and not is_refused:
                self._failure = error
            raise
        return results

    def _batch_of(self, kind: int, count: int, payload: bytes) -> Batch:
        return Batch.create(
            first_index=self.last_index + 1,
            count=count,
            term=0,
            kind=kind,
            timestamp_ms=self._now_ms,
            payload=payload,
        )

    def append_marker(self, now_ms: int) -> None:
        """Mark the log as that of a store, whose writes have revisions from here on."""
        try:
            self.engine.log.append([self._batch_of(MARKER_KIND, 1, MARKER)])
            self.engine.log.sync()
            self.keyspace.enable_revisions()
            self.entry_ms = now_ms
        except BaseException as error:
            self._failure = error
            raise

    def close(self) -> None:
        """Stop cleanly, and close the files."""
        if not self._is_closed:
            self._is_closed = True
            try:
                if self._failure is None:
                    self.engine.close()
            finally:
                self.engine.abandon()
