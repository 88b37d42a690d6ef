"""Whether the lines between MULTI and EXEC may still be applied. Pure.

The server skips a command that it refuses and lets EXEC run the rest, and it never sees a line that
is no command. Half of what was meant would then be applied. So after such a line the shell gives
the transaction up, and skips what belongs to it until EXEC or DISCARD.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import Discard, ErrorReply, Exec, Multi

if TYPE_CHECKING:
    from vaylix_protocol import Command, Reply


class TransactionGuard:
    """Knows whether a transaction is open, and why it was given up."""

    def __init__(self) -> None:
        self.is_open = False
        self.position = 0
        """That of the last answered command in its transaction, where MULTI has 1; else 0."""
        self.fault: str | None = None
        """Why the transaction was given up, until EXEC or DISCARD."""

    def skips(self, command: Command) -> bool:
        """Whether a command belongs to a transaction that was given up."""
        return self.fault is not None and not isinstance(command, Multi)

    def on_reply(self, command: Command, reply: Reply, why: str) -> bool:
        """Handle a reply; `why` is what an error would mean. Return as `give_up` does."""
        self.position = self.position + 1 if self.is_open else int(isinstance(command, Multi))
        if isinstance(reply, ErrorReply):
            # After a refused MULTI, the commands that follow must not run on their own.
            self.is_open = self.is_open or isinstance(command, Multi)
            has_to_discard = self.give_up(why)
            if isinstance(command, Exec | Discard):
                self.fault = None
            return has_to_discard
        if isinstance(command, Multi):
            self.is_open, self.fault = True, None
        elif isinstance(command, Exec | Discard):
            self.is_open = False
        return False

    def give_up(self, why: str) -> bool:
        """Give an open transaction up. Return whether there was one: the server has to know."""
        was_open, self.is_open = self.is_open, False
        if was_open:
            self.fault = why
        return was_open
