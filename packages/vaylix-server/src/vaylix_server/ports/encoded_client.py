"""The READ and the ATOMIC of a port on the native path; `Submission` is the reference.

Nothing here words a refusal. A command that any check may refuse is not submitted.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol import GUARDS_MAX, ErrorReply
from vaylix_server.ports.checked_requests import NO_ID
from vaylix_server.ports.codec_admission import CodecAdmission
from vaylix_server.ports.submission import failure_of
from vaylix_server.write.run import FutureOwner, Run
from vaylix_storage import AtomicResult, Items
from vaylix_storage import commands as log
from vaylix_storage.encoded import decode_results

if TYPE_CHECKING:
    from vaylix_server.commands.audited import RequestAudit
    from vaylix_server.commands.caller import Caller
    from vaylix_server.ports.codec_pause import CodecPause


# Larger batches need fewer syncs. In a cluster any run may be forwarded, and a leader would refuse.
_STANDALONE_GUARDS_MAX: Final = 1024
# These commands without their last field, the array of keys.
_READ: Final = msgspec.msgpack.encode(log.Read(()))[:-1]
_DEL: Final = msgspec.msgpack.encode(log.Del(()))[:-1]


class NativeClient:
    """The `EncodedClient` of `wire_protocols`."""

    def __init__(self, caller: Caller, pause: CodecPause, audit: RequestAudit | None) -> None:
        self._caller = caller
        self.guards_max = _STANDALONE_GUARDS_MAX if caller.services.cluster is None else GUARDS_MAX
        self._admission = CodecAdmission(caller, self.guards_max)
        self._pause = pause
        self._audit = audit

    @property
    def username(self) -> str | None:
        """See `EncodedClient`."""
        self._caller.login.refresh_rights()
        return self._caller.login.username

    @property
    def is_ready(self) -> bool:
        """See `EncodedClient`."""
        self._caller.login.refresh_rights()
        return self._caller.has_native_path and self._caller.login.is_authenticated

    @property
    def is_leader(self) -> bool:
        """See `EncodedClient`."""
        path = self._caller.routing.path
        return path.is_served and not path.has_stale_refusals and path.read_refusal() is None

    @property
    def is_follower(self) -> bool:
        """See `EncodedClient`."""
        return self._caller.routing.path.has_stale_refusals

    async def read(
        self, keys: bytes, bytes_max: int, *, may_be_stale: bool = False
    ) -> bytes | Items | ErrorReply | None:
        """See `EncodedClient`."""
        caller, services = self._caller, self._caller.services
        await self._wait_for_capacity()
        if self._audit is not None and self._audit.refusal() is not None:
            return None
        # Native code admits no DEL at the memory limit or at a quota, so it stands for all writes.
        may_write = self._admission.take(_DEL + keys) is not None
        span = self._admission.take(_READ + keys) if may_write else None
        keyspace, now_ms = services.keyspace, services.direct_path.read_time_ms()
        if span is None or span.limit_values(keyspace, now_ms, bytes_max) >= bytes_max:
            return None
        result: object
        if caller.routing.path.read_gate.is_open or (may_be_stale and self.is_leader):
            results = span.execute(keyspace, now_ms)
            result = results if isinstance(results, bytes) else results[0]
        else:
            owner = FutureOwner()
            run = Run(owner, caller.login.principal)
            run.hold(span, 1, 0, None, 0)
            result = await self._submit(run, owner)
        return result if isinstance(result, (bytes, Items, ErrorReply)) else None

    async def commit(self, atomic: bytes) -> AtomicResult | ErrorReply | None:
        """See `EncodedClient`."""
        await self._wait_for_capacity()
        caller, owner = self._caller, FutureOwner()
        span = self._admission.take(atomic)
        run = Run(owner, caller.login.principal)
        run.reservation_id = self._pause.reservation_id
        if span is not None and span.write_count and not run.reservation_id:
            run.hold(span, 1, 1, None, 0)
        else:
            # A reservation and the write of a hash need the command as an object.
            command = self._admission.admit_atomic(atomic)
            if command is None or (run.reservation_id and run.started >= caller.routing.reply_by):
                return None
            run.add_write(NO_ID, command, len(atomic))
        result = await self._submit(run, owner)
        if isinstance(result, bytes):
            result = decode_results(result)[0]
        if not isinstance(result, AtomicResult):
            return result if isinstance(result, ErrorReply) else None
        caller.services.metrics.atomic_conflicts += not result.succeeded
        self._pause.note_atomic(has_succeeded=result.succeeded)
        return result

    async def _wait_for_capacity(self) -> None:
        if self._caller.routing.path.is_full:
            has_capacity = asyncio.Event()
            self._caller.routing.path.when_capacity(has_capacity.set)
            await has_capacity.wait()

    async def _submit(self, run: Run, owner: FutureOwner) -> object:
        """Return the outcome of the one command of a run; `bytes` if it is encoded."""
        caller = self._caller
        run.username, run.readable = caller.login.username, caller.login.readable
        caller.routing.prepare(run)
        caller.routing.path.submit(run)
        outcome = await owner.outcome
        if isinstance(outcome, ErrorReply):
            return failure_of(run, outcome)
        return outcome[0] if outcome else run.encoded_results
