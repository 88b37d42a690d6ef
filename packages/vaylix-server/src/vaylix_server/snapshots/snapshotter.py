"""Snapshots of a running server, taken while requests are served.

Life of a snapshot
------------------

1. All that was submitted before is applied; then the state is held, at no cost, as it is then.
2. Chunk by chunk it is encoded on the loop, a fraction of a millisecond between two turns, and
   compressed, sealed and written by a thread of its own. Requests are served.
3. Between two batches the segment of the log is ended, so that everything before the snapshot is on
   the disk, and the manifest names the snapshot: now it counts.
4. Files that the retention policy does not keep are archived, if there is an archive, and removed.
   A continuous backup first uploads their entries.

When the disk is nearly full (`disk_watch`), more history is removed than the policy says, also
between two snapshots. The size of a compressed snapshot is not known beforehand. So one that finds
the disk full removes more history, and begins again.

Small batches take long to replay, and make the log grow slowly. So between two regular snapshots
there can be *interim* ones, which end no tiny segment, skip step 4 and postpone no regular one.

The snapshots of a stop and a start are interim ones, too, since two restarts would otherwise
replace both bases of a point-in-time recovery. The log stays bounded because the triggers of
regular snapshots count across restarts. After its interim snapshot, a stop does step 4 with the age
limits alone. `take_final` decides when a stop needs a regular snapshot instead.

A failed snapshot is retried with backoff. After a failure of step 4, only that step is. A snapshot
that did not fit waits for more space or less data: each attempt fills the disk, and a write at that
moment can fail the log.

One is taken at a time. A request during a snapshot waits for the next one, since the present one
may lack what the client has written just before.

No snapshot is taken while a restore builds its keyspace: what was built so far would be in neither
the snapshot nor the log behind it. Requests wait until the restore is complete or aborted. They
are refused if it stands still, or if the server stops; its next start replays the log.
"""

from __future__ import annotations

import asyncio
import errno
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, TypeVar
from weakref import WeakSet

from vaylix_node.internal.system.background import start_task
from vaylix_server.snapshots.disk_watch import DiskSpaceWatch
from vaylix_server.snapshots.iteration_lock import StateReplacedError
from vaylix_server.snapshots.stop_retention import (
    must_bound_size,
    needs_newer_base,
    shortest_age_limit,
)
from vaylix_server.state.sections import StateSnapshot
from vaylix_server.telemetry.problems import Problems, task_failure_reporter
from vaylix_server.write.write_path import errno_of
from vaylix_storage.backend import InterimSnapshotPort
from vaylix_storage.errors import LogPoisonedError, StorageError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from vaylix_server.settings import Settings
    from vaylix_server.snapshots.iteration_lock import IterationLock
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.write.write_path import WritePath
    from vaylix_storage.backend import SnapshotSink, Storage


_T = TypeVar("_T")
# A full or broken disk seldom recovers at once, and each attempt writes the whole state.
RETRY_SECONDS = 10.0
# The pause doubles up to this factor, so a node recovers within a minute of the repair.
_BACKOFF_MAX = 4
# While the disk is nearly full, the log is cut by a snapshot once it has grown by this, or by the
# size of the state if that is more.
_SHORT_LOG_BYTES = 4 * 1024 * 1024
# More than a snapshot has for an entry beside its key and value.
_ENTRY_BYTES = 40
# 32 768 batches, which a start replays in less than a second.
_REPLAY_BYTES = 32 * 1024 * 1024
# A restore without a new chunk for so long has lost its sender, and could not be aborted yet.
STALLED_SECONDS = 10.0
# Each start begins a segment. So many of them make a regular snapshot due, but only after a week:
# a crash loop must not remove the history from before it.
RESTART_SEGMENTS_MAX = 1024
_RESTART_SEGMENTS_SECONDS = 7 * 86_400
# An overdue snapshot waits so long after a start, while the backup and other nodes catch up.
START_DELAY_SECONDS = 60.0
_STOPPING = "the server is stopping"


class Snapshotter:
    """Takes snapshots on demand and when they are due. Used on the loop's thread."""

    def __init__(  # noqa: PLR0913 - one for each collaborator
        self,
        *,
        settings: Settings,
        storage: Storage,
        machine: StateMachine,
        write_path: WritePath,
        iteration_lock: IterationLock,
        metrics: Metrics,
        problems: Problems,
        wall_ms: Callable[[], int],
        before_removal: Callable[[], None] | None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._settings = settings
        self._snapshots = snapshots = storage.snapshots
        self._interim = snapshots if isinstance(snapshots, InterimSnapshotPort) else None
        self._storage, self._storage_log = storage, storage.log
        self._machine = machine
        self._write_path = write_path
        self._iteration_lock = iteration_lock
        self._metrics = metrics
        self._problems = problems
        self._disk = DiskSpaceWatch(
            storage, write_path, settings, metrics, problems, self._check_space
        )
        self._wall_ms = wall_ms
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="vaylix-snapshot")
        # The futures that wait for the next snapshot to begin and end.
        self._waiting: list[asyncio.Future[None]] = []
        # Those for which an interim snapshot is enough.
        self._interim_requests: WeakSet[asyncio.Future[None]] = WeakSet()
        self._task: asyncio.Task[None] | None = None
        self._is_stopping = False
        # When the last regular snapshot or the server began, and the most seconds until the next.
        self._begun_at, self._due_after = self._loop.time(), self._first_interval(storage)
        # The size of the log after the last regular snapshot, less what was removed since.
        self._log_bytes = 0 if storage.history_bytes is None else storage.history_bytes()
        if self._interim is not None:
            self._log_bytes = min(self._log_bytes, self._interim.regular_bytes)
        # When to retry a snapshot, and the pause before that; both are 0 unless one has failed.
        self._retry_at = self._retry_pause = 0.0
        # The same for retention.
        self._retain_at = self._retain_pause = 0.0
        # A retry of a snapshot needs more `_headroom_bytes` than this.
        self._retry_headroom = -math.inf
        # The retry of an interim snapshot must remove no history.
        self._has_regular_failed = False
        # Set at a stop: plans what is removed after its interim snapshot.
        self._plan_by_age: Callable[[], None] | None = None
        # In a cluster: called before the log is shortened.
        self._before_removal = before_removal
        # Set by a continuous backup, which needs this object: gets the first entry that stays.
        self.upload_before: Callable[[int], Awaitable[None]] | None = None
        self._group_snapshots = storage.group_snapshots
        # The id and the chunks of the open restore, and since when they are the same.
        self._restore_progress: tuple[bytes, int] | None = None
        self._progressed_at = 0.0
        self.last_duration_ms: int | None = None

    async def take(self) -> None:
        """Take a snapshot of everything that is submitted now; return when it counts.

        Raises StorageError, also for a restore that is stalled, or open while the server stops.
        Does nothing when the last snapshot holds everything already.
        """
        await self._enqueue(is_interim=False)

    async def take_interim(self) -> None:
        """Do as `take`, but remove no history, unless the backend lacks interim snapshots."""
        await self._enqueue(is_interim=True)

    async def take_final(self, *, is_log_needed: bool) -> None:
        """Take the snapshot of a stop. `is_log_needed` says that the backup lacks entries.

        A quiet server may take no other snapshot, so a stop applies the age limits of retention.
        It skips them without a new entry: a start for a look at the data must remove nothing.
        """
        is_regular = must_bound_size(self._settings, self.written_bytes - self._log_bytes)
        age_limit, storage = shortest_age_limit(self._settings), self._storage
        has_changed = self._machine.last_applied > self._last_index
        # An archive keeps the history, and gets files only after a regular snapshot.
        is_regular |= has_changed and self._settings.wal_archive_dir is not None
        if age_limit is not None and has_changed and not is_log_needed:
            # One time for both, so that the plan removes no base that the check has relied on.
            now_ms = self._retention_ms()
            check = partial(needs_newer_base, storage, age_limit, now_ms)
            is_regular |= await self._write_path.between_batches(check)
            if storage.plan_by_age is not None:
                self._plan_by_age = partial(storage.plan_by_age, now_ms)
        await self._enqueue(is_interim=is_log_needed or not is_regular)

    @property
    def last_at_ms(self) -> int | None:
        """When the newest snapshot that counts was made, here or on another node."""
        current = self._snapshots.current
        return None if current is None else current.created_at_ms

    @property
    def _last_index(self) -> int:
        current = self._snapshots.current
        return 0 if current is None else current.index

    @property
    def _is_interim(self) -> bool:
        return self._interim is not None and self._interim.is_interim

    @property
    def _state_bytes(self) -> int:
        table = self._machine.keyspace.table
        return table.content_bytes + _ENTRY_BYTES * table.entry_count

    @property
    def _headroom_bytes(self) -> float:
        """The spare disk space that an uncompressed snapshot would leave; may be negative."""
        return self._disk.spare_bytes - self._state_bytes

    def poll(self) -> None:
        """Begin a snapshot that is due, and poll the disk; to be called regularly."""
        self._disk.poll(self._loop.time())
        self._watch_restore()
        lock = self._iteration_lock
        is_idle = self._task is None and not self._waiting and self._write_path.failure is None
        # On a disk that is still short of space, a retry would take the rest from the log.
        may_retry, now = is_idle and not self._disk.missing_bytes, self._loop.time()
        is_retry = may_retry and self._retry_pause > 0 and now >= self._retry_at
        is_retry = is_retry and self._headroom_bytes > self._retry_headroom
        is_regular = (is_retry and self._has_regular_failed) or (is_idle and self._is_due())
        lock.is_snapshot_due = is_regular or is_retry or (is_idle and self._is_interim_due())
        # Under steady load, snapshots would otherwise cancel every digest.
        if lock.is_snapshot_due and (lock.cancel_background is None or self._disk.missing_bytes):
            self.request(is_interim=not is_regular)
        elif may_retry and self._retain_pause > 0 and now >= self._retain_at:
            self._start(self._free_space())
        self._begin()

    def request(self, *, is_interim: bool = False) -> None:
        """Begin a snapshot that no request waits for."""
        self._enqueue(is_interim=is_interim).add_done_callback(self._report_unexpected)

    def begin_stop(self) -> None:
        """Refuse snapshots that wait for a restore, which may never end."""
        self._is_stopping = True
        self._begin()

    async def close(self) -> None:
        """Cancel the snapshot in progress, refuse those that wait, and stop the thread."""
        self._refuse_waiting(_STOPPING)
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        self._thread.shutdown(wait=True)

    def _enqueue(self, *, is_interim: bool) -> asyncio.Future[None]:
        done: asyncio.Future[None] = self._loop.create_future()
        if is_interim and self._interim is not None:
            self._interim_requests.add(done)
        self._waiting.append(done)
        self._begin()
        return done

    def _retention_ms(self) -> int:
        """Return the time from which the age limits of retention count back.

        A member's log has the times of the cluster. By its own clock, a member that is ahead would
        remove entries within their limit. A standalone server has no other clock to compare with.
        """
        now_ms, is_member = self._wall_ms(), self._before_removal is not None
        return min(now_ms, self._write_path.read_time_ms()) if is_member else now_ms

    @property
    def _interval(self) -> float:
        return self._settings.snapshot_interval_seconds or math.inf

    def _first_interval(self, storage: Storage) -> float:
        """Return the seconds from the start until time asks for a regular snapshot."""
        count, first_ms = storage.log_since_regular() if storage.log_since_regular else (0, 0)
        interval = self._interval
        if count >= RESTART_SEGMENTS_MAX:
            interval = min(interval, _RESTART_SEGMENTS_SECONDS)
        age = (self._wall_ms() - first_ms) / 1000 if first_ms else 0
        return min(interval, max(interval - age, START_DELAY_SECONDS))

    def _report_unexpected(self, done: asyncio.Future[None]) -> None:
        """Report programming errors; other failures were logged, and the snapshot is retried."""
        error = done.exception()
        if error is not None and not isinstance(error, StorageError | OSError):
            self._loop.call_exception_handler({"message": "a snapshot failed", "exception": error})

    def _is_due(self) -> bool:
        """Return whether time or the length of the log ask for a regular snapshot."""
        if self._machine.last_applied <= self._last_index and not self._is_interim:
            return False
        if self._loop.time() - self._begun_at >= min(self._due_after, self._interval):
            return True
        if self._loop.time() < self._retry_at:
            return False
        bound = self._settings.snapshot_wal_bytes
        if self._disk.missing_bytes:
            bound = min(bound, max(self._machine.keyspace.table.content_bytes, _SHORT_LOG_BYTES))
        return bound > 0 and self.written_bytes - self._log_bytes >= bound

    def _is_interim_due(self) -> bool:
        """Return whether the replay would take long, and longer than loading a new snapshot."""
        bound, state_bytes = self._settings.snapshot_wal_bytes, self._state_bytes
        # A setting above its default asks for fewer snapshots, so it raises the limit.
        limit = max(_REPLAY_BYTES, bound // 8, state_bytes)
        return (
            self._interim is not None
            and bound > 0
            and self._machine.replay_bytes >= limit
            and self._machine.last_applied > self._last_index
            and self._loop.time() >= self._retry_at
            # A disk that is short of space would remove history for it.
            and self._disk.spare_bytes >= state_bytes
        )

    @property
    def written_bytes(self) -> int:
        """The size of the log, as if no append had shortened it."""
        return self._storage_log.size_bytes + self._disk.freed_bytes

    def _start(self, work: Coroutine[None, None, None]) -> None:
        self._task = start_task(work, task_failure_reporter(self._problems, "snapshot"))

    def _begin(self) -> None:
        # A task that ends normally has cleared `_task`.
        if self._task is not None and self._task.done():
            self._refuse_waiting("the task that takes snapshots has ended; restart the server")
        if not self._waiting or self._task is not None:
            return
        if not self._machine.keyspace.is_being_restored:
            self._start(self._serve_waiting())
        elif self._is_stopping:
            self._refuse_waiting(_STOPPING)

    def _watch_restore(self) -> None:
        restore, now = self._machine.keyspace.restore, self._loop.time()
        progress = None if restore is None else (restore.restore_id, restore.chunk_count)
        if progress is None or progress != self._restore_progress:
            self._restore_progress, self._progressed_at = progress, now
        elif now - self._progressed_at >= STALLED_SECONDS:
            self._refuse_waiting(
                "an unfinished restore prevents a snapshot; a leader ends it, unless the cluster "
                "is in maintenance; try again then, or in five minutes"
            )

    def _refuse_waiting(self, why: str) -> None:
        waiting, self._waiting = self._waiting, []
        _answer(waiting, StorageError(why))

    async def _serve_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        failure: Exception | None = None
        is_interim = all(done in self._interim_requests for done in waiting)
        try:
            if not await self._take_with_room(is_interim=is_interim):
                self._waiting = waiting + self._waiting
                waiting = []
        except StateReplacedError as error:
            # The node is healthy: it has a newer snapshot than this one.
            failure = error
        except Exception as error:  # noqa: BLE001 - passed on to those who wait.
            failure = error
            if self._write_path.failure is None:
                self._problems.report("snapshot_failed", f"no snapshot was taken: {error}")
                await self._plan_retry(is_interim=is_interim, error_number=errno_of(error))
        _answer(waiting, failure)
        # The traceback of a failure refers to this frame; the cycle would keep the snapshot's data.
        del waiting, failure
        self._task = None
        self._begin()

    async def _plan_retry(self, *, is_interim: bool, error_number: int | None) -> None:
        self._retry_at, self._retry_pause = self._back_off(self._retry_at, self._retry_pause)
        self._has_regular_failed |= not is_interim
        self._retry_headroom = -math.inf
        if error_number == errno.ENOSPC:
            with suppress(StorageError, OSError):
                # Measures again, since the last poll may have counted the partial file.
                await self._disk.is_nearly_full()
                self._retry_headroom = min(self._headroom_bytes, 0)

    def _check_space(self) -> None:
        if not self._disk.missing_bytes:
            self._problems.resolve("disk_nearly_full")
        elif self._task is None:
            self._start(self._free_space())

    async def _free_space(self) -> None:
        """Remove the planned files, or as many as the disk needs; report if that is not enough."""
        try:
            missing_bytes = await self._disk.plan_space()
            await self._retain()
        except (StorageError, OSError):
            # The log has failed, which is reported elsewhere.
            missing_bytes = 0
        if missing_bytes:
            self._problems.report(
                "disk_nearly_full",
                f"{missing_bytes} bytes more should be free on the disk of the data directory; "
                f"when it is full, writes fail",
            )
        self._task = None
        self._begin()

    async def _take_with_room(self, *, is_interim: bool) -> bool:
        """Do as `_take`; on a full disk, remove history and do it once more."""
        try:
            return await self._take(is_interim=is_interim)
        except (StorageError, OSError) as error:
            if self._write_path.failure or errno_of(error) not in {errno.ENOSPC, errno.EDQUOT}:
                raise
            if not await self._disk.plan_snapshot(self._state_bytes):
                raise
        await self._retain()
        return await self._take(is_interim=False)

    async def _take(self, *, is_interim: bool) -> bool:
        """Take a snapshot; False when a restore has begun meanwhile."""
        started = self._loop.time()
        if not is_interim:
            self._begun_at, self._due_after = started, math.inf
        await self._write_path.wait_applied()
        if self._write_path.failure is not None:
            raise LogPoisonedError(f"the log has failed: {self._write_path.failure}")
        if await self._disk.plan_space() or self._disk.missing_bytes:
            await self._retain()
        async with self._iteration_lock.exclusive():
            # Checked only now, so that nothing comes between the check and the iteration.
            if self._machine.keyspace.is_being_restored:
                return False
            interim = self._interim
            if has_changed := self._machine.last_applied > self._last_index:
                await self._store(interim if is_interim else None)
                self.last_duration_ms = round((self._loop.time() - started) * 1000)
                self._metrics.snapshots += 1
                # One more snapshot must not take the space that the next one needs.
                is_interim = is_interim and not await self._disk.is_nearly_full()
            if interim is not None and interim.is_interim and not is_interim:
                now_ms = self._retention_ms()
                await self._write_path.between_batches(lambda: interim.make_regular(now_ms))
                has_changed = True
        self._problems.resolve("snapshot_failed")
        self._retry_at = self._retry_pause = 0.0
        self._has_regular_failed = False
        if has_changed and not is_interim:
            if self.upload_before and self._group_snapshots and not self._disk.missing_bytes:
                await self.upload_before(self._group_snapshots.removes_before)
            await self._retain()
            self._log_bytes = self.written_bytes
        elif self._is_interim and self._plan_by_age is not None:
            await self._write_path.between_batches(self._plan_by_age)
            await self._retain()
        return True

    async def _store(self, interim: InterimSnapshotPort | None) -> None:
        """Write and commit a snapshot; the caller holds the iteration lock."""
        machine, covered_bytes = self._machine, self._machine.replay_bytes
        state = StateSnapshot(machine, created_at_ms=self._wall_ms())
        try:
            writer = await self._in_thread(lambda: self._snapshots.create(state.meta))
            await self._write(state, writer, interim)
        except StorageError:
            # The storage refuses a snapshot that an installed one has overtaken.
            self._iteration_lock.check(state.meta.index)
            raise
        finally:
            state.close()
        machine.replay_bytes = max(machine.replay_bytes - covered_bytes, 0)

    async def _write(
        self, state: StateSnapshot, writer: SnapshotSink, interim: InterimSnapshotPort | None
    ) -> None:
        """Write all chunks, one in the thread while the next one is encoded, and commit."""
        try:
            section = ""
            writing: asyncio.Future[None] | None = None
            while (chunk := state.next_chunk()) is not None:
                if writing is not None:
                    await writing
                self._iteration_lock.check(state.meta.index)
                writing = self._in_thread(partial(_add, writer, *chunk, is_new=chunk[0] != section))
                section = chunk[0]
                # Requests that came meanwhile are served before the next chunk.
                await asyncio.sleep(0)
            if writing is not None:
                await writing
            await self._in_thread(writer.finish)
            commit = partial(self._snapshots.commit, self._retention_ms())
            await self._write_path.between_batches(interim.commit_interim if interim else commit)
        except BaseException:
            await self._in_thread(writer.abandon)
            raise

    async def _retain(self) -> None:
        """Archive in the thread; remove between two batches, since the log must stand still."""
        try:
            await self._in_thread(self._snapshots.archive)
            if self._before_removal is not None:
                self._before_removal()
            await self._write_path.between_batches(self._prune)
        except (StorageError, OSError) as error:
            # The snapshot counts; what should have gone is still there, and nothing is lost.
            self._problems.report(
                "retention_failed", f"old files could not be removed, the log grows: {error}"
            )
            self._retain_at, self._retain_pause = self._back_off(
                self._retain_at, self._retain_pause
            )
        else:
            self._problems.resolve("retention_failed")
            self._retain_at = self._retain_pause = 0.0

    def _prune(self) -> None:
        """Remove the planned files, without postponing the next snapshot by their size.

        Runs between two batches, possibly on the log's thread, while the only task waits for it.
        """
        size_bytes = self._storage_log.size_bytes
        try:
            self._snapshots.prune()
        finally:
            self._log_bytes -= size_bytes - self._storage_log.size_bytes

    def _in_thread(self, work: Callable[[], _T]) -> asyncio.Future[_T]:
        return self._loop.run_in_executor(self._thread, work)

    def _back_off(self, retry_at: float, pause: float) -> tuple[float, float]:
        """Return the time of the next retry after a failure, and the pause before it.

        A failure before the planned retry, such as that of a SAVE, does not postpone the retry.
        """
        now = self._loop.time()
        if now < retry_at:
            return retry_at, pause
        pause = _next_pause(pause)
        return now + pause, pause


def _next_pause(seconds: float) -> float:
    return min(2 * seconds or RETRY_SECONDS, _BACKOFF_MAX * RETRY_SECONDS)


def _add(writer: SnapshotSink, section: str, plain: bytes, count: int, *, is_new: bool) -> None:
    if is_new:
        writer.begin_section(section)
    writer.add(plain, count)


def _answer(waiting: list[asyncio.Future[None]], failure: Exception | None) -> None:
    for done in waiting:
        if done.done():
            continue
        if failure is None:
            done.set_result(None)
        else:
            done.set_exception(failure)
