"""Takes a snapshot when the log has grown by the size of the state, and removes the log before it.

So the work for snapshots is in proportion to the log, and the directory in proportion to the state.
While the state machine yields its chunks, the node goes on with Raft, but applies nothing.
A leader also goes on logging the proposals of the others. It cannot while `snapshot` itself blocks
the loop, so it hands over first if the last such call was slow.
Each member multiplies the size by a factor of its own, so that a majority rarely pauses together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import ExitStack
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_node._errors import NodeError
from vaylix_node._logging import LOGGER
from vaylix_node._snapshot_format import STATE, encode_state, with_command_index
from vaylix_node.internal.raft.driver import SLICE_SECONDS
from vaylix_node.internal.system.constants import ENTRY
from vaylix_node.internal.system.system_time import wall_ms
from vaylix_storage import Log
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from vaylix_node._replica import Replica
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_replication import Configuration
    from vaylix_storage.backend import SnapshotSink, Storage

LOG_BYTES_MIN: Final = 4 * 1024 * 1024
RETRY_SECONDS = 10.0
# A call of `snapshot` that takes this long delays the others more than a leader transfer does.
_SLOW_CALL_SECONDS: Final = 0.2
# How long a snapshot waits for the last entries of the old log, which may never be committed.
_OLD_LOG_SECONDS: Final = 1.0
_POLL_SECONDS: Final = 0.002
_BLOCK_BYTES: Final = 1024 * 1024


class _InterruptedError(Exception):
    """The state is being replaced, or the node stops."""


class Snapshotter:
    """Takes one snapshot at a time. Used on the loop's thread only."""

    def __init__(
        self,
        replica: Replica,
        storage: Storage,
        driver: Driver,
        hand_over: Callable[[], Awaitable[None]],
    ) -> None:
        self._replica = replica
        self._storage = storage
        self._driver = driver
        self._hand_over = hand_over
        self._was_slow = False
        self._task: asyncio.Task[Exception | None] | None = None
        self._factor = 1.0
        # The snapshot whose log `prune` has removed.
        self._pruned_index = 0
        self._retry_at = 0.0
        self._is_interrupted = False
        # Ends the iteration over the state, and lets the driver apply again.
        self._iteration = ExitStack()

    def stagger(self, configuration: Configuration) -> None:
        """Choose a factor from 1 to 2. Those of two members have no common multiple."""
        own, members = self._driver.status.node_id, configuration.members
        self._factor = 2 ** (sum(each.node_id < own for each in members) / max(1, len(members)))

    def poll(self) -> None:
        """Begin a snapshot if one is due."""
        replica = self._replica
        is_due = replica.log_bytes >= self._factor * max(LOG_BYTES_MIN, replica.state_bytes)
        if is_due and monotonic() >= self._retry_at:
            self.begin()

    def begin(self) -> None:
        """Begin a snapshot, unless one is being taken."""
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())

    async def request(self) -> None:
        """Return once a snapshot has all that is applied now, or the node stops."""
        driver, replica = self._driver, self._replica
        index = max(replica.index + driver.is_applying, replica.stored_index)
        while driver.status.is_running and driver.transfers.current_index < index:
            self.begin()
            assert self._task is not None
            if (error := await asyncio.shield(self._task)) is not None:
                raise NodeError(f"the snapshot has failed: {error!r}; nothing is lost") from error
            await asyncio.sleep(_POLL_SECONDS)

    def prune(self, min_match_index: int) -> None:
        """Remove the log before the newest snapshot, once every member has those entries."""
        index = self._driver.transfers.current_index
        is_idle = self._task is None or self._task.done()
        if is_idle and self._pruned_index < index <= min_match_index:
            self._pruned_index = index
            self._task = asyncio.create_task(self._prune())

    def interrupt(self) -> None:
        """Give up the snapshot that is being taken, and close its iterator now."""
        self._is_interrupted = True
        try:
            self._iteration.close()
        except Exception:  # noqa: BLE001 - it is logged, and the state is unchanged.
            LOGGER.exception(
                "%s: the iterator of `snapshot` fails to close", self._driver.status.node_id
            )

    async def close(self) -> None:
        """Return when no snapshot is being written. The driver has stopped."""
        self.interrupt()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _prune(self) -> None:
        disk, log = self._storage.disk, self._storage.log
        assert disk is not None
        try:
            if await self._driver.between_batches(lambda: disk.plan_room(log.size_bytes)):
                await self._remove_planned()
        except StorageError:
            node_id = self._driver.status.node_id
            LOGGER.exception("%s: the old log stays until the next snapshot", node_id)

    async def _remove_planned(self) -> None:
        assert self._storage.group_snapshots is not None
        self._driver.compact_before(self._storage.group_snapshots.removes_before)
        await self._driver.between_batches(self._storage.snapshots.prune)

    def _has_new_state(self) -> bool:
        driver, status, index = self._driver, self._driver.status.raft, self._replica.index
        assert status is not None
        # The log begins after the state while a snapshot of the leader is being installed.
        oldest = max(status.first_index - 1, self._replica.stored_index)
        return driver.status.is_running and driver.transfers.current_index < index >= oldest

    async def _hold_state(self) -> None:
        """End the log segment, and stop applying after it: only whole segments can be removed."""
        driver, log = self._driver, self._storage.log
        assert isinstance(log, Log)
        await driver.between_batches(log.rotate)
        last_index, deadline = log.last_index, monotonic() + _OLD_LOG_SECONDS
        await self._wait_while(lambda: self._replica.index < last_index and monotonic() < deadline)
        driver.hold_state(is_held=True)
        self._iteration.callback(driver.hold_state, is_held=False)
        await self._wait_while(lambda: driver.is_applying)

    async def _wait_while(self, condition: Callable[[], bool]) -> None:
        self._check()
        while condition():
            await asyncio.sleep(_POLL_SECONDS)
            self._check()

    async def _run(self) -> Exception | None:
        """Return the reason if the snapshot fails."""
        driver, self._is_interrupted = self._driver, False
        try:
            if self._was_slow and self._has_new_state():
                await self._hand_over()
            if self._has_new_state():
                await self._hold_state()
            if self._has_new_state():
                await self._take()
        except Exception as error:  # noqa: BLE001 - as above.
            if not self._is_interrupted and driver.transfers.current_index <= self._replica.index:
                self._retry_at = monotonic() + RETRY_SECONDS
                LOGGER.exception(
                    "%s: a snapshot has failed, and is tried again; until one succeeds, the log "
                    "grows, and nothing is lost",
                    driver.status.node_id,
                )
                return error
        finally:
            self.interrupt()
        return None

    async def _take(self) -> None:
        driver, replica, snapshots = self._driver, self._replica, self._storage.snapshots
        meta, log_bytes = replica.describe(wall_ms()), replica.log_bytes
        entry = with_command_index(driver.describe_entry(meta.index), replica.command_index)
        began = monotonic()
        snapshot = replica.machine.snapshot()
        self._was_slow = monotonic() - began >= _SLOW_CALL_SECONDS
        if isinstance(snapshot, bytes):
            self._iteration.close()
        if isinstance(snapshot, Generator):
            self._iteration.callback(snapshot.close)
        parts = encode_state(snapshot)
        sink = await asyncio.to_thread(snapshots.create, meta)
        try:
            await asyncio.to_thread(_begin, sink, entry)
            state_bytes = await self._write(sink, parts)
            await asyncio.to_thread(sink.finish)
            self._check()
            await driver.between_batches(lambda: snapshots.commit(wall_ms()))
        except Exception:
            await asyncio.to_thread(sink.abandon)
            raise
        self._check()
        replica.state_bytes = state_bytes
        replica.log_bytes -= log_bytes
        await self._remove_planned()
        LOGGER.debug("%s: took a snapshot of %d bytes", driver.status.node_id, state_bytes)

    async def _write(self, sink: SnapshotSink, parts: Iterator[bytes]) -> int:
        """Return the size of the state. The loop runs after each block, or `SLICE_SECONDS`."""
        self._check()
        buffer, written_bytes, began = bytearray(), 0, monotonic()
        for part in parts:
            buffer += part
            if len(buffer) >= _BLOCK_BYTES:
                written_bytes += await asyncio.to_thread(_drain, sink, buffer)
            elif monotonic() - began >= SLICE_SECONDS:
                await asyncio.sleep(0)
            else:
                continue
            self._check()
            began = monotonic()
        self._iteration.close()
        return written_bytes + await asyncio.to_thread(_drain, sink, buffer)

    def _check(self) -> None:
        if self._is_interrupted:
            raise _InterruptedError


def _begin(sink: SnapshotSink, entry: bytes) -> None:
    sink.begin_section(ENTRY)
    sink.add(entry, 1)
    sink.begin_section(STATE)


def _drain(sink: SnapshotSink, buffer: bytearray) -> int:
    size_bytes = len(buffer)
    for start in range(0, size_bytes, _BLOCK_BYTES):
        sink.add(bytes(buffer[start : start + _BLOCK_BYTES]), 0)
    buffer.clear()
    return size_bytes
