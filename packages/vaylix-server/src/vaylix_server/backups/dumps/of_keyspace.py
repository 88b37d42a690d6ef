"""Dumps of the keys in memory, in slices of about a millisecond.

A node that knows that it may lack writes of its cluster refuses a dump, which could otherwise
replace a good one. Its own maintenance mode lifts that, for an operator who has no other node.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.backups.dumps.ends import Dump
from vaylix_server.write.reply_error import ReplyError
from vaylix_storage.internal import with_revision
from vaylix_storage.logical_backup import BackupHeader, DocumentWriter, SortedIterator
from vaylix_storage.logical_backup.internal import encode_entries

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractAsyncContextManager

    from vaylix_server.backups.dumps.ends import DumpClient
    from vaylix_server.limits.maintenance import Maintenance
    from vaylix_server.snapshots.iteration_lock import IterationLock
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.write.write_path import WritePath


# The reasons that an election ends.
_PASSING: Final = ("election_in_progress", "awaiting_leader", "catching_up")
_POLL_SECONDS: Final = 0.05
# So much text goes to a thread at once.
_CHUNK_BYTES: Final = 512 * 1024
TO_FORCE: Final = "to dump the keys that it has, run MAINTENANCE ON at this node, then BACKUP TO"


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyspaceSource:
    """A `DumpSource`."""

    machine: StateMachine
    write_path: WritePath
    iteration_lock: IterationLock
    # Why this node may lack writes of its cluster.
    stale_reason: Callable[[], str | None]
    # How long a dump waits for the end of an election.
    election_seconds: float
    maintenance: Maintenance
    wall_ms: Callable[[], int]
    log: EventLog

    @property
    def size_bytes_min(self) -> int:
        """The bytes of all keys and values."""
        return self.machine.keyspace.table.content_bytes

    async def backup_refusal(self) -> ErrorReply | None:
        """See `DumpSource`."""
        now, gate = asyncio.get_running_loop().time, self.write_path.read_gate
        deadline = now() + self.election_seconds
        while True:
            is_current = gate.is_open or await self._confirm_leadership()
            is_settled = is_current and self.stale_reason() not in _PASSING
            if gate.refusal or is_settled or now() >= deadline:
                break
            await asyncio.sleep(_POLL_SECONDS)
        unconfirmed = None if is_current else error_reply(ErrorCode.NOT_LEADER)
        if (refusal := gate.refusal or self._refuse_outdated() or unconfirmed) is None:
            # Only now: on a leader that was cut off, writes wait until their time limit.
            await self.write_path.wait_applied()
        return refusal

    async def _confirm_leadership(self) -> bool:
        answer: asyncio.Queue[int | ErrorReply] = asyncio.Queue(1)
        self.write_path.read_barrier(answer.put_nowait)
        return not isinstance(await answer.get(), ErrorReply)

    def _refuse_outdated(self) -> ErrorReply | None:
        if (reason := self.stale_reason()) is None or self.maintenance.node_reason is not None:
            return None
        return ErrorCode.NOT_LEADER.reply(
            f"this node may lack writes of its cluster ({reason.partition(':')[0]}); take the dump "
            f"at the leader; {TO_FORCE}"
        )

    def exclusive(self) -> AbstractAsyncContextManager[None]:
        """Return the lock of all iterations over the keys."""
        return self.iteration_lock.exclusive()

    async def begin(self, client: DumpClient, *, outlasts_lock: bool = False) -> Dump:
        """Sort the keys. Only that needs the lock, so a slow client need not hold it."""
        del client
        # The node may have fallen behind while the dump waited for the lock.
        if (refusal := self._refuse_outdated()) is not None:
            raise ReplyError(refusal)
        keyspace, now_ms = self.machine.keyspace, self.write_path.read_time_ms()
        writer, key_count = DocumentWriter(self._header(now_ms)), keyspace.table.entry_count
        entries = SortedIterator(keyspace.begin_iteration(), now_ms)
        check = partial(self.iteration_lock.check, writer.header.source_sequence)
        try:
            while entries.is_sorting:
                entries.step()
                await asyncio.sleep(0)
                check()
        except BaseException:
            entries.close()
            raise
        encoder = _Encoder(entries, (lambda: None) if outlasts_lock else check)
        return Dump(writer, key_count, encoder.next_text, encoder.close)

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
class _Encoder:
    """Encodes one chunk ahead, so that threads hash and write the one before meanwhile."""

    entries: SortedIterator
    check: Callable[[], None]
    ahead: asyncio.Task[tuple[bytes, int] | None] | None = None

    async def next_text(self) -> tuple[bytes, int] | None:
        text = await (self.ahead or self._encode())
        self.ahead = asyncio.create_task(self._encode())
        return text

    async def _encode(self) -> tuple[bytes, int] | None:
        texts: list[bytes] = []
        entry_count = 0
        while sum(map(len, texts)) < _CHUNK_BYTES and (entries := self.entries.step()):
            texts.append(encode_entries(entries))
            entry_count += len(entries)
            await asyncio.sleep(0)
            self.check()
        return (b",".join(texts), entry_count) if texts else None

    def close(self) -> None:
        if self.ahead is not None:
            # This also keeps asyncio from logging the task's unretrieved exception.
            self.ahead.cancel()
            self.ahead = None
        self.entries.close()
