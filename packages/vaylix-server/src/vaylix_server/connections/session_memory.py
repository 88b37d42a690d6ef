"""The buffers of one session, as the memory budget and its throttle know them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.connections.flow_control import event_bytes
from vaylix_server.limits.throttle import LARGE_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.commands.caller import Caller
    from vaylix_server.connections.codec import SessionCodec
    from vaylix_server.limits.throttle import Holder


class SessionMemory:
    """Measures and reports the buffers of a session, which is the `holder` in each call.

    `pending` is the session's list of decoded events.
    """

    def __init__(self, caller: Caller, codec: SessionCodec, pending: list[object]) -> None:
        self._caller = caller
        self._codec = codec
        self._pending = pending
        self._budget = caller.services.budget
        self._throttle = self._budget.throttle
        # What the budget knows of the session.
        self._reported_bytes = 0
        # The size of `pending`, measured once after each decoding; 0 until then.
        self._pending_bytes = 0
        # The `received_count` at the last delay of the input: each delay is followed by a read.
        self._delayed_count = 0
        self.is_evicted = False

    def is_reported(self) -> bool:
        """Return whether the budget counts buffers, and so has to learn of each change."""
        return self._reported_bytes != 0

    def note_decoding(self) -> None:
        """Measure the pending events again at the next report."""
        self._pending_bytes = 0

    def input_bytes(self) -> int:
        """Return the size of unfinished and pending requests, and of an open transaction."""
        if not self._pending:
            self._pending_bytes = 0
        elif not self._pending_bytes:
            self._pending_bytes = sum(map(event_bytes, self._pending))
        size = self._codec.buffered_bytes + self._pending_bytes
        transaction = self._caller.transaction
        return size if transaction is None else size + transaction.held_bytes

    def report(self, holder: Holder, size_bytes: int) -> None:
        """Tell the budget what the session holds; that may evict any session."""
        if size_bytes or self._reported_bytes:
            self._reported_bytes = size_bytes
            self._budget.note_buffers(
                holder, size_bytes, has_login=self._caller.login.is_authenticated
            )

    def note_flush(self, holder: Holder) -> None:
        """Let the throttle pass on a permit that was needed only for the replies just sent."""
        self._throttle.note(holder, self._reported_bytes)

    def delays_input(self, holder: Holder, size_bytes: int, resume: Callable[[], None]) -> bool:
        """Return whether a session with buffers of that size must not read until `resume`."""
        received_count = self._caller.received_count
        is_new = size_bytes >= LARGE_BYTES and received_count != self._delayed_count
        if is_new and self._throttle.delays(holder, resume):
            self._delayed_count = received_count
            return True
        return False

    def delays_reply(self, holder: Holder, value_bytes: int, resume: Callable[[], None]) -> bool:
        """Return whether a read of so many bytes must wait until `resume`."""
        if value_bytes < LARGE_BYTES:
            return False
        # The next report returns the permit, also if the socket takes the whole reply.
        self._reported_bytes = self._reported_bytes or 1
        return self._throttle.delays(holder, resume)

    def note_eviction(self) -> None:
        """Record that the budget has dropped the session."""
        self.is_evicted, self._reported_bytes = True, 0

    def close(self, holder: Holder) -> None:
        """Release all that the session held."""
        self._reported_bytes = 0
        self._budget.note_buffers(holder, 0)
        self._throttle.forget(holder)
