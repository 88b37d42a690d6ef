"""The state that a connection of a plugin has for the time of one `Pause`."""

from __future__ import annotations

import time
from secrets import randbits
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_protocol import ErrorReply
    from vaylix_server.access import Rights
    from vaylix_server.commands.caller import Caller
    from vaylix_server.connections.codec_wait import CodecWait
    from vaylix_server.ports.codec_records import CodecRecords


_monotonic: Final = time.monotonic


class CodecPause:
    """It is apart from `CodecClient` so that it can be compiled."""

    def __init__(self, caller: Caller, records: CodecRecords, wait: CodecWait) -> None:
        self._caller = caller
        self._records = records
        self._wait = wait
        # The rights under which `refusal` has admitted the commands that are in progress.
        self.admitted_rights: Rights | None = None
        # Why this node could not confirm that it is current.
        self.doubt: ErrorReply | None = None
        # Not 0 while the last ATOMIC has conflicted.
        self.reservation_id = 0
        self.has_waited = False

    def begin(self) -> bool:
        """Begin a `Pause`; return whether `refusal` can be believed without a read index."""
        caller, rights = self._caller, self._caller.login.rights
        self._records.paused_at = _monotonic()
        if rights is None:
            return True
        if caller.login.is_unconfirmed:
            return False
        if not caller.routing.path.has_stale_refusals:
            return True
        services = caller.services
        may_refuse_all = services.maintenance.is_on or services.memory.has_full_quota()
        return rights.is_admin and not may_refuse_all

    def note_atomic(self, *, has_succeeded: bool) -> None:
        """Let the ATOMIC that follows a conflict reserve its keys."""
        if self._records.paused_at is not None:
            self.reservation_id = 0 if has_succeeded else self.reservation_id or randbits(62) + 1

    def end(self) -> None:
        """Measure the commands of the `Pause`, end its WAIT, and forget its state."""
        self._records.end_pause()
        self.doubt = self.admitted_rights = None
        self.reservation_id = 0
        if self.has_waited:
            self.has_waited = False
            self._wait.interrupt()
