"""Dumps of the keys in memory, in slices of about a millisecond."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_storage.internal import with_revision
from vaylix_storage.logical_backup import (
    BackupHeader,
    DocumentWriter,
    SortedIterator,
    backup_chunks,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractAsyncContextManager

    from vaylix_server.backups.dumps.ends import Client, Dump
    from vaylix_server.snapshots.iteration_lock import IterationLock
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.write.write_path import WritePath


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyspaceSource:
    """A `DumpSource`."""

    machine: StateMachine
    write_path: WritePath
    iteration_lock: IterationLock
    # Why this node may lack writes of its cluster.
    stale_reason: Callable[[], str | None]
    wall_ms: Callable[[], int]
    log: EventLog

    @property
    def size_bytes_min(self) -> int:
        """The bytes of all keys and values."""
        return self.machine.keyspace.table.content_bytes

    async def backup_refusal(self) -> ErrorReply | None:
        """See `DumpSource`."""
        gate = self.write_path.read_gate
        # In this order: on a leader that is cut off, writes wait until their time limit.
        if not gate.is_open:
            answer: asyncio.Queue[int | ErrorReply] = asyncio.Queue(1)
            self.write_path.read_barrier(answer.put_nowait)
            if isinstance(await answer.get(), ErrorReply):
                return gate.refusal or error_reply(ErrorCode.NOT_LEADER)
        await self.write_path.wait_applied()
        return gate.refusal

    def exclusive(self) -> AbstractAsyncContextManager[None]:
        """Return the lock of all iterations over the keys."""
        return self.iteration_lock.exclusive()

    async def begin(self, client: Client, *, outlasts_lock: bool = False) -> Dump:
        """Sort the keys. Only that needs the lock, so a slow client need not hold it."""
        del client
        keyspace, now_ms = self.machine.keyspace, self.write_path.read_time_ms()
        writer, key_count = DocumentWriter(self._header(now_ms)), keyspace.table.entry_count
        entries = SortedIterator(keyspace.begin_iteration(), now_ms)
        try:
            while entries.is_sorting:
                entries.step()
                await asyncio.sleep(0)
                self.iteration_lock.check(writer.header.source_sequence)
        except BaseException:
            entries.close()
            raise
        lock = None if outlasts_lock else self.iteration_lock
        return _KeyspaceDump(writer, key_count, entries, backup_chunks(writer, entries), lock)

    def _header(self, now_ms: int) -> BackupHeader:
        machine = self.machine
        header = BackupHeader(created_at_ms=self.wall_ms(), source_sequence=machine.last_applied)
        header = with_revision(header, machine.keyspace, now_ms)
        if (reason := self.stale_reason()) is None:
            return header
        name = reason.partition(":")[0]
        warning = f"this backup may be old: its node was not up to date with a leader ({name})"
        self.log.warning("server.backup", f"{warning}; take another on the leader")
        return msgspec.structs.replace(header, warning=warning)


@dataclass(slots=True)
class _KeyspaceDump:
    writer: DocumentWriter
    key_count: int
    entries: SortedIterator
    chunks: Iterator[bytes]
    held_lock: IterationLock | None

    async def next_chunk(self) -> bytes | None:
        await asyncio.sleep(0)
        if self.held_lock is not None:
            self.held_lock.check(self.writer.header.source_sequence)
        return next(self.chunks, None)

    def close(self) -> None:
        self.entries.close()
