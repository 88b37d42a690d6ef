"""Takes a snapshot when the log has grown by the size of the state, and removes the log before it.

So the work for snapshots is in proportion to the log, and the directory in proportion to the state.
While the state machine yields its chunks, the node goes on with Raft, but applies nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import ExitStack
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_node._logging import LOGGER
from vaylix_node._snapshot_format import STATE, encode_state
from vaylix_node.internal.raft.driver import TURN_SECONDS
from vaylix_node.internal.system.constants import ENTRY
from vaylix_node.internal.system.system_time import wall_ms

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_node._replica import Replica
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_storage.backend import SnapshotSink, Storage

LOG_BYTES_MIN: Final = 4 * 1024 * 1024
RETRY_SECONDS = 10.0
_BLOCK_BYTES: Final = 1024 * 1024


class _InterruptedError(Exception):
    """The state is being replaced, or the node stops."""


class Snapshotter:
    """Takes one snapshot at a time. Used on the loop's thread only."""

    def __init__(self, replica: Replica, storage: Storage, driver: Driver) -> None:
        self._replica = replica
        self._storage = storage
        self._driver = driver
        self._task: asyncio.Task[None] | None = None
        self._retry_at = 0.0
        self._is_interrupted = False
        # Ends the iteration over the state, and lets the driver apply again.
        self._iteration = ExitStack()

    def poll(self) -> None:
        """Begin a snapshot if one is due."""
        replica = self._replica
        is_due = replica.log_bytes >= max(LOG_BYTES_MIN, replica.state_bytes)
        if is_due and monotonic() >= self._retry_at:
            self.begin()

    def begin(self) -> None:
        """Begin a snapshot, unless one is being taken."""
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())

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

    async def _run(self) -> None:
        driver, status = self._driver, self._driver.status.raft
        assert status is not None
        index, self._is_interrupted = self._replica.index, False
        try:
            # The log begins after the state while a snapshot of the leader is being installed.
            if (
                driver.status.is_running
                and driver.transfers.current_index < index >= status.first_index
            ):
                await self._take()
        except Exception:  # noqa: BLE001 - as above.
            if not self._is_interrupted and driver.transfers.current_index <= index:
                self._retry_at = monotonic() + RETRY_SECONDS
                LOGGER.exception(
                    "%s: a snapshot has failed, and is tried again; until one succeeds, the log "
                    "grows, and nothing is lost",
                    driver.status.node_id,
                )
        finally:
            self.interrupt()

    async def _take(self) -> None:
        driver, replica, snapshots = self._driver, self._replica, self._storage.snapshots
        meta, log_bytes = replica.describe(wall_ms()), replica.log_bytes
        entry = driver.describe_entry(meta.index)
        snapshot = replica.machine.snapshot()
        if not isinstance(snapshot, bytes):
            driver.hold_state(is_held=True)
            self._iteration.callback(driver.hold_state, is_held=False)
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
        assert self._storage.group_snapshots is not None
        driver.compact_before(self._storage.group_snapshots.removes_before)
        await driver.between_batches(snapshots.prune)
        LOGGER.debug("%s: took a snapshot of %d bytes", driver.status.node_id, state_bytes)

    async def _write(self, sink: SnapshotSink, parts: Iterator[bytes]) -> int:
        """Return the size of the state. The loop runs after each block, or `TURN_SECONDS`."""
        self._check()
        buffer, written_bytes, began = bytearray(), 0, monotonic()
        for part in parts:
            buffer += part
            if len(buffer) >= _BLOCK_BYTES:
                written_bytes += await asyncio.to_thread(_drain, sink, buffer)
            elif monotonic() - began >= TURN_SECONDS:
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
