"""The writes of the replication core on their way to the disk, and the messages that wait for them.

All writes that wait are written together and synced once: by the log thread, or while the disk is
fast by the loop itself, as two thread switches take longer than such a sync. The loop of a leader
never syncs: it could neither hand over nor answer HEALTH if the disk hung.

A truncation or an install needs a file descriptor. Without one it waits, as for a disk that hangs.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.raft.log import HistoryInTheWayError
from vaylix_storage.internal import lacks_descriptors

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.raft.log import ReplicationLog
    from vaylix_node.internal.system.log_thread import Disk
    from vaylix_replication import Message, Write


Outgoing = list[tuple[str, "Message"]]
# Replies to heartbeats go on while a disk hangs. The oldest are dropped, as a network may do.
HELD_MESSAGES_MAX: Final = 1024
# How often work is retried that lacks a file descriptor.
RETRY_SECONDS: Final = 0.1


class WriteQueue:
    """Makes writes durable in their order. Used on the loop's thread only.

    `report` is called for each that is, with its messages, and `end` after the last of those that
    were synced together; `fail` once, instead, when the log has failed. With a snapshot among them,
    `restore` replaces the state before that, and calls back. On a full disk `forget` must make the
    core give up the log up to an entry, so that the write can remove it.
    """

    def __init__(
        self,
        log: ReplicationLog,
        disk: Disk,
        *,
        restore: Callable[[Callable[[], None]], None],
        report: Callable[[Write, Outgoing], None],
        end: Callable[[], None],
        fail: Callable[[Exception], None],
        forget: Callable[[int], None],
    ) -> None:
        self._log = log
        self._disk = disk
        self._restore = restore
        self._report = report
        self._end = end
        self._fail = fail
        self._forget = forget
        self._released_index = 0
        self.may_hold_loop = True
        # Differs for each write to the disk; None while there is none in progress.
        self.number: int | None = None
        self.begun_count = 0
        # Not reported yet, oldest first. The first ones are being written.
        self._waiting: deque[tuple[Write, Outgoing]] = deque()
        self._is_writing = False
        # The writes that the disk is busy with, and the size of their payloads.
        self._writing: list[Write] = []
        self._size_bytes = 0
        self._must_restore = False
        self._has_stopped = False

    def add(self, write: Write, messages: Outgoing) -> None:
        """Queue a write, and the messages that may be sent only when it is durable."""
        self._waiting.append((write, messages))
        self._begin()

    def hold(self, messages: Outgoing) -> bool:
        """Let messages wait for all writes that were added; False when there are none."""
        if not self._waiting:
            return False
        held = self._waiting[-1][1]
        held.extend(messages)
        del held[:-HELD_MESSAGES_MAX]
        return True

    def restore_again(self) -> None:
        """Call `restore` once no write is in progress, so that no other snapshot is installed."""
        self._must_restore = True
        if not self._is_writing:
            self._is_writing = True
            self._written(None)

    def stop(self) -> None:
        """Report nothing any more; a write in progress still completes."""
        self._has_stopped = True

    def _begin(self) -> None:
        if self._is_writing or not self._waiting or self._has_stopped:
            return
        self._is_writing = True
        self._writing, self._size_bytes = [], 0
        for write, _ in self._waiting:
            self._writing.append(write)
            self._must_restore = self._must_restore or write.install is not None
            for batch in write.batches:
                self._size_bytes += len(batch.payload)
        self.number = self.begun_count = self.begun_count + 1
        # A restore must not begin before the driver has applied the batches of the same `Ready`.
        may_hold_loop = self.may_hold_loop and not self._must_restore
        self._disk.write(self._write, self._written, self._size_bytes, may_hold_loop=may_hold_loop)

    def _write(self) -> None:
        """Run on the log thread, or on the loop."""
        self._log.check_room(self._size_bytes, self._released_index)
        self._log.write(*self._writing)

    def _begin_again_without(self, index: int) -> None:
        try:
            self._forget(index)
        except Exception as error:  # noqa: BLE001 - the write can never be done, so the node stops.
            self._fail(error)
            return
        self._released_index = index
        self._is_writing = False
        self._begin()

    def _retry(self) -> None:
        if not self._has_stopped:
            self._disk.write(self._write, self._written, self._size_bytes, may_hold_loop=False)

    def _written(self, error: Exception | None) -> None:
        if error is not None and lacks_descriptors(error):
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self._retry)
            return
        self.number = None
        if isinstance(error, HistoryInTheWayError):
            self._begin_again_without(error.index)
            return
        if error is not None:
            self._fail(error)
        if self._has_stopped:
            return
        if self._must_restore:
            self._restore(self._report_all)
        else:
            self._report_all()

    def _report_all(self) -> None:
        count, self._writing = len(self._writing), []
        self._is_writing = self._must_restore = False
        for _ in range(count):
            self._report(*self._waiting.popleft())
        self._begin()
        self._end()
