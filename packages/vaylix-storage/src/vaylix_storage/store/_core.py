"""The core of a store: a log, and the keyspace that it describes.

A write is encoded, appended to the log and synced, and only then applied to memory. The caller
holds the lock of the store for each method.

A failed write stops the store. An interrupted one does not, but the bytes at the end of the log are
unknown then, and writing over them would use a nonce twice. So the next call recovers the log as a
start does, and applies what it finds. A program that only closes the store does not wait for that.

A store has no thread. Its calls do the periodic work: they free expired keys, and check that the
directory is still in place.
"""

from __future__ import annotations

import sys
from itertools import chain
from typing import TYPE_CHECKING, Final
from weakref import WeakSet

from vaylix_storage.errors import (
    EntryTooLargeError,
    LogClosedError,
    LogPoisonedError,
    StorageError,
    lacks_descriptors,
)
from vaylix_storage.format._batch import Batch, BatchKind
from vaylix_storage.store._scan import InitialKeys
from vaylix_storage.store._state import (
    MARKER,
    MARKER_KIND,
    encode_for_log,
    load,
    reclaim_for,
    replay,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_storage.commands import Command
    from vaylix_storage.directory._engine import Engine
    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.keyspace._results import Result
    from vaylix_storage.store._clock import StoreClock


# What Ctrl-C raises, and a signal handler that calls `sys.exit`.
_INTERRUPTS: Final = (KeyboardInterrupt, SystemExit)
# Freeing so many takes about a quarter of that millisecond.
_EXPIRED_KEYS_PER_MS: Final = 500
_PLACE_CHECK_INTERVAL_MS: Final = 1000


class Core:
    """An open directory with the state that was rebuilt from it."""

    __slots__ = (
        "_failure",
        "_is_closed",
        "_now_ms",
        "_place_checked_ms",
        "_resume_after",
        "_scans",
        "clock",
        "engine",
        "entry_ms",
        "keyspace",
    )

    def __init__(
        self, engine: Engine, keyspace: Keyspace, clock: StoreClock, entry_ms: int
    ) -> None:
        self.engine = engine
        self.keyspace = keyspace
        self.clock = clock
        self._scans: WeakSet[InitialKeys] = WeakSet()
        # The time of the last entry. No answer and no entry may have an earlier one.
        self._now_ms = self.entry_ms = entry_ms
        self._is_closed = False
        self._failure: BaseException | None = None
        # After an interrupt in a change of the log: the last entry that memory holds.
        self._resume_after: int | None = None
        self._place_checked_ms = 0

    @property
    def last_index(self) -> int:
        """The last entry of the log."""
        return self.engine.log.last_index

    @property
    def is_writable(self) -> bool:
        """Whether the store is open, and its last write has neither failed nor been interrupted."""
        return not self._is_closed and self._failure is None

    def begin_call(self) -> None:
        """Raise LogClosedError after `close`; recover from an interrupt."""
        if self._is_closed:
            raise LogClosedError("the store has been closed", remedy="open it again")
        if self._resume_after is not None:
            self._resume(self._resume_after)

    def _resume(self, index: int) -> None:
        # A failure or a second interrupt leaves the store stopped, and readable.
        self._resume_after, old_log = None, self.engine.log
        try:
            self.engine.reopen_log()
            batches, path = self.engine.log.read(index + 1), self.engine.directory.path
            self.entry_ms = replay(batches, self.keyspace, path, self.entry_ms, is_marked=True)
        except StorageError as error:
            self._failure = error
            if lacks_descriptors(error) and self.engine.log is old_log:
                # Nothing was replayed, so the next call can try again.
                self._resume_after = index
        else:
            self._failure = None

    def _stop(self, error: BaseException, applied_index: int) -> None:
        self._failure = error
        if isinstance(error, _INTERRUPTS):
            self._resume_after = applied_index

    def check_usable(self) -> None:
        """Raise LogClosedError after `close`, and LogPoisonedError after a failed write."""
        self.begin_call()
        if self._failure is not None:
            cause = str(self._failure) or type(self._failure).__name__
            raise LogPoisonedError(
                f"the store stopped at an earlier failure: {cause}",
                remedy="open it again; recovery reads back what is on the disk",
            ) from self._failure

    def begin_scan(self) -> InitialKeys:
        """Return the present keys; writes preserve them while the caller holds the result."""
        self.begin_call()
        self._scans.add(initial := InitialKeys())
        return initial

    def read_time(self) -> int:
        """Return the time of a read."""
        self.begin_call()
        now_ms = self.clock.now()
        if now_ms > self._now_ms:
            self._now_ms = now_ms
            if self._failure is None:
                self.free_expired(_EXPIRED_KEYS_PER_MS)
        return self._now_ms

    def write_time(self) -> int:
        """Return the time of a write."""
        self.check_usable()
        now_ms = self.read_time()
        if now_ms - self._place_checked_ms >= _PLACE_CHECK_INTERVAL_MS:
            self.engine.log.check_place()
            self._place_checked_ms = now_ms
        return now_ms

    def free_expired(self, keys_max: int = sys.maxsize) -> None:
        """Free the memory of keys that were expired or cleared at the time of the last call."""
        try:
            self.keyspace.expire_step(self._now_ms, keys_max)
        except _INTERRUPTS as error:
            self._repair_memory(error, (), self.keyspace.table.revision)
            raise

    def log_and_apply(self, parts: Sequence[list[Command]], now_ms: int) -> list[Result]:
        """Make each part a batch of the log; when all are on the disk, apply them."""
        if not self.keyspace.table.has_revisions:
            self.append_marker(now_ms)
        if self._scans:
            for initial in self._scans:
                initial.before_write(chain(*parts), self.keyspace, now_ms)
        log = self.engine.log
        last_index, revision = log.last_index, self.keyspace.table.revision
        payload_bytes = 0
        is_logged = False
        try:
            for part in parts:
                batch = self._batch_of(BatchKind.KEYSPACE, len(part), encode_for_log(part))
                payload_bytes += len(batch.payload)
                log.append([batch])
            log.sync()
            self.entry_ms, is_logged = now_ms, True
            reclaim_for(payload_bytes, self.keyspace, now_ms)
            return self._apply(parts)
        except BaseException as error:
            # Memory may be behind the log now, unless a batch was refused before all others.
            is_refused = isinstance(error, EntryTooLargeError) and log.last_index == last_index
            if is_logged:
                self._repair_memory(error, parts, revision)
            elif payload_bytes and not is_refused:
                self._stop(error, last_index)
            raise

    def _apply(self, parts: Sequence[list[Command]]) -> list[Result]:
        results: list[Result] = []
        for part in parts:
            results += self.keyspace.apply(part, self._now_ms, want_results=True)
        return results

    def _repair_memory(
        self, error: BaseException, parts: Sequence[list[Command]], revision: int
    ) -> None:
        """Finish a change of the keyspace that began at `revision`, if `error` is an interrupt.

        After any other error, or a second interrupt, the store stays stopped.
        """
        self._failure = error
        if isinstance(error, _INTERRUPTS):
            table = self.keyspace.table
            # A write first advances the revision. Before that, only Python code can be half done:
            # that of the table, or of the index of its keys.
            if table.is_native and table.index is None and table.revision == revision:
                self._apply(parts)
            else:
                self.keyspace, _ = load(self.engine)
            self._failure = None

    def change_files(self, work: Callable[[], None]) -> None:
        """Call `work`, which ends or removes segments, and appends nothing."""
        self.begin_call()
        last_index = self.last_index
        try:
            work()
        except _INTERRUPTS as error:
            if self._failure is None:
                self._stop(error, last_index)
            raise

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
        last_index = self.last_index
        try:
            self.engine.log.append([self._batch_of(MARKER_KIND, 1, MARKER)])
            self.engine.log.sync()
            self.keyspace.enable_revisions()
            self.entry_ms = now_ms
        except BaseException as error:
            self._stop(error, last_index)
            raise

    def close(self) -> None:
        """Stop cleanly, and close the files."""
        if not self._is_closed:
            self._is_closed = True
            try:
                if self._failure is None:
                    self.clock.save()
                    self.engine.close()
            finally:
                self.engine.abandon()
