"""Writes a checked dump into the log, and ends the restores that were interrupted.

A restore that is open holds a second keyspace, and prevents snapshots. Only the node that has begun
it continues it. So a node that takes writes aborts an open restore that it is not writing, as after
a crash or a failover. The abort is a commit with a wrong number of chunks, which every state
machine version applies alike.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from vaylix_protocol import KEY_BYTES_MAX, CountReply, ErrorCode, ErrorReply, Reply, error_reply
from vaylix_server.access import Permission
from vaylix_server.backups.dumps.ends import authorize_again
from vaylix_server.limits.allocator import Trimmer
from vaylix_server.snapshots.gc_tuning import GcPause
from vaylix_server.write.run import FutureOwner, Run
from vaylix_storage import CommandFailure
from vaylix_storage.commands import RestoreCommit
from vaylix_storage.errors import BackupFileError
from vaylix_storage.internal import revision_advance

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.access import Principal
    from vaylix_server.backups.dumps.ends import DumpClient
    from vaylix_server.backups.dumps.space import DumpSpace
    from vaylix_server.limits.memory import MemoryLimit
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.write.write_path import WritePath
    from vaylix_storage.commands import Command
    from vaylix_storage.logical_backup import BackupHeader
    from vaylix_storage.logical_backup.internal import CheckedDump


# The approximate size of a batch of a restore, which is submitted by itself.
_BATCH_BYTES: Final = 1024 * 1024
# What a chunk in the log has for an entry beside its key and value.
_LOGGED_ENTRY_BYTES: Final = 20
# Freeing so many takes about a millisecond.
_FREED_KEYS_PER_TURN: Final = 500
# No restore has that many chunks.
_ABORTING_CHUNK_COUNT: Final = 2**62
# The server itself, which has all rights.
_SERVER: Final = ""


class Restorer:
    """A `RestoreTarget` that runs one restore at a time."""

    key_bytes_max = KEY_BYTES_MAX

    def __init__(
        self,
        *,
        machine: StateMachine,
        write_path: WritePath,
        memory: MemoryLimit,
        space: DumpSpace,
        history_bytes: Callable[[], int] | None,
        voter_disk_bytes: Callable[[], dict[str, int]],
        wall_ms: Callable[[], int],
        new_id: Callable[[], bytes],
    ) -> None:
        self._machine = machine
        self._write_path = write_path
        self._memory = memory
        self._space = space
        self._history_bytes = history_bytes
        self._voter_disk_bytes = voter_disk_bytes
        self._wall_ms = wall_ms
        self._new_id = new_id
        self._trimmer = Trimmer()
        # Another restore would replace one that is being built.
        self._lock = asyncio.Lock()
        self._abort: FutureOwner | None = None

    def poll(self) -> None:
        """Abort a restore that no node continues; to be called regularly."""
        restore, path = self._machine.keyspace.restore, self._write_path
        if (
            restore is None
            or self._lock.locked()
            or not (self._abort is None or self._abort.outcome.done())
        ):
            return
        is_refused = path.failure or path.refusal() or path.data_refusal
        if not is_refused and self._machine.maintenance_reason is None:
            abort = RestoreCommit(restore.restore_id, _ABORTING_CHUNK_COUNT)
            self._abort = self._begin([abort], _SERVER)

    async def now_ms(self) -> int:
        """Return the time of reads."""
        return self._write_path.read_time_ms()

    def unsupported(self) -> None:
        """Refuse nothing: each keyspace can be replaced."""

    async def refusal(self, dump: CheckedDump) -> ErrorReply | None:
        """Return why the memory of this node forbids a restore, or None.

        Raises BackupFileError if its disk does not suffice, or that of another voter.
        """
        # The new keyspace is built beside the live one.
        refusal = await self.refuse_memory(dump.tally.content_bytes, dump.tally.live_count)
        if refusal is not None:
            return refusal
        history_bytes = 0
        if self._history_bytes is not None and self._write_path.failure is None:
            history_bytes = await self._write_path.between_batches(self._history_bytes)
        log_bytes = dump.tally.content_bytes + _LOGGED_ENTRY_BYTES * dump.tally.live_count
        await asyncio.to_thread(self._space.require_restore, log_bytes, history_bytes)
        for name, disk_bytes in self._voter_disk_bytes().items():
            if disk_bytes < log_bytes:
                raise BackupFileError(
                    f"no space for the restore: it needs {log_bytes} bytes on the disk of each "
                    f"voter, and {name} has at most {disk_bytes}; enlarge that disk"
                )
        return None

    async def refuse_memory(self, content_bytes: int, entry_count: int) -> ErrorReply | None:
        """Return why so much more does not fit, even after removed keys have left the memory."""
        if self._memory.refuse_more(content_bytes, entry_count) is None:
            return None
        keyspace, path = self._machine.keyspace, self._write_path
        freed = _FREED_KEYS_PER_TURN
        while freed >= _FREED_KEYS_PER_TURN:
            freed = keyspace.expire_step(path.sweep_time_ms(), _FREED_KEYS_PER_TURN)
            await asyncio.sleep(0)
        self._trimmer.trim()
        return self._memory.refuse_restore(content_bytes, entry_count)

    async def restore(self, dump: CheckedDump, client: DumpClient) -> Reply:
        """Write the dump into the log, chunk by chunk; the last entry makes it count."""
        if (refusal := authorize_again(client, Permission.RESTORE)) is not None:
            return refusal
        principal = client.login.principal
        async with self._lock:
            # The restore builds large containers.
            with GcPause():
                result = await self.refusal(dump) or await self._advance_revisions(
                    dump.header, principal
                )
                if isinstance(result, ErrorReply):
                    return result
                batches = dump.batches(self._new_id())
                while commands := await asyncio.to_thread(next, batches, None):
                    result = await self._submit(commands, principal)
                    if isinstance(result, ErrorReply):
                        return result
                    if isinstance(result, CommandFailure):
                        detail = "the restore was aborted before it was complete; try again"
                        return error_reply(ErrorCode.INVALID_STORAGE_OPERATION, detail=detail)
        assert isinstance(result, int)
        return CountReply(result)

    async def _advance_revisions(self, header: BackupHeader, principal: Principal) -> Outcome:
        """Put the revisions of this log above those of the dump's source, unless they are."""
        keyspace, now_ms = self._machine.keyspace, self._write_path.read_time_ms()
        advance = revision_advance(header, keyspace, now_ms=now_ms, wall_ms=self._wall_ms())
        return 0 if advance is None else await self._submit([advance], principal)

    async def _submit(self, commands: list[Command], principal: Principal) -> Outcome:
        """Log and apply commands; return the result of the last one, or why none was applied."""
        if self._write_path.data_refusal is not None:
            return self._write_path.data_refusal
        outcome = await self._begin(commands, principal).outcome
        if isinstance(outcome, ErrorReply):
            return outcome
        failed = (one for one in outcome if isinstance(one, CommandFailure | ErrorReply))
        return next(failed, outcome[-1])

    def _begin(self, commands: list[Command], principal: Principal) -> FutureOwner:
        owner = FutureOwner()
        run = Run(owner, principal)
        for command in commands:
            run.add_write(b"", command, _BATCH_BYTES // len(commands))
        self._write_path.submit(run)
        return owner
