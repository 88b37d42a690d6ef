"""The requests of one connection that a follower answers only once it is known to be current.

The session stops at such a request, waits for the replies before it, and asks `ReadConfirmer`. Then
it checks and answers the request as any other, so rights and data are those of the confirmed state.
One confirmation serves all requests that had arrived when it was asked for, up to the next write.

A leader needs none of this: its read gate is closed, and the write path confirms its reads.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.commands.caller import Caller
    from vaylix_server.connections.replies import ReplyQueue
    from vaylix_server.write.read_confirmer import Confirmation

__all__ = ["ConfirmedReads"]


class ConfirmedReads:
    """Decides which requests need a confirmation, and holds it while the session uses it."""

    def __init__(self, caller: Caller, replies: ReplyQueue) -> None:
        self._caller = caller
        self._replies = replies
        self._confirmer = caller.services.confirmer
        self._gate = caller.services.run_path.read_gate
        # Set only while the session resumes.
        self._confirmation: Confirmation | None = None
        # Set until the earlier replies are out, and the confirmation can be asked for.
        self._resume: Callable[[], None] | None = None
        # Requests have arrived since it was asked for, so it serves only the one that waited.
        self._has_later_input = False

    def applies_to(self, event: object) -> bool:
        """Return whether this node must confirm that it is current before it handles `event`."""
        if not isinstance(event, vtp.Request) or not _is_linearizable(event.command):
            return False
        # In all other cases the dispatcher or the write path refuses or confirms it.
        caller = self._caller
        return (
            self._gate.is_open
            and not caller.reads_at_leader
            and not caller.is_served
            and caller.is_authenticated
            and caller.transaction is None
        )

    def on_input(self) -> None:
        """Record that more has arrived, which a confirmation that was asked for does not cover."""
        self._has_later_input = True
        self._confirmation = None

    def take(self) -> Confirmation | None:
        """Return the confirmation for the next request, None if it needs a new one."""
        confirmation = None if self._replies.waiting else self._confirmation
        if self._has_later_input or confirmation is None:
            self._confirmation = None
        return confirmation

    def request(self, resume: Callable[[], None]) -> None:
        """Call `resume` later, during which `take` returns the confirmation."""
        self._resume = resume
        self.on_replies()

    def on_replies(self) -> None:
        """Ask once no earlier write waits: a read must see those of its connection."""
        if self._resume is not None and not self._replies.waiting:
            resume, self._resume = self._resume, None
            self._has_later_input = False
            self._confirmer.confirm(partial(self._on_confirmation, resume))

    def close(self) -> None:
        """Drop the session, since the garbage collector seldom finds the cycle."""
        self._resume = None

    def _on_confirmation(self, resume: Callable[[], None], confirmation: Confirmation) -> None:
        self._confirmation = confirmation
        try:
            resume()
        finally:
            self._confirmation = None


def _is_linearizable(command: object) -> bool:
    if isinstance(command, vtp.Atomic):
        return command.reads_only
    return isinstance(command, (vtp.Read, vtp.ReadPrefix, vtp.ReadChanges))
