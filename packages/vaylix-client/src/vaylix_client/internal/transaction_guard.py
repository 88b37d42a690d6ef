"""Whether the lines between MULTI and EXEC may still be applied. Pure.

The server skips a command that it refuses and lets EXEC run the rest, and it never sees a line that
is no command. Half of what was meant would then be applied. So after such a line shell and console
give the transaction up, and skip what belongs to it until EXEC or DISCARD. They do the same after a
MULTI that has failed, since the commands behind it would run on their own.
"""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING, Final

from vaylix_protocol import Discard, Exec, Multi

if TYPE_CHECKING:
    from vaylix_protocol import Command


# Admits `mutli` and `multi;`, but not `multiply`.
_TYPO_SIMILARITY: Final = 0.8
_TYPO_LENGTH_MAX: Final = 16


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

    def skip(self, command: Command) -> str:
        """Return the refusal of such a command; an empty text for DISCARD, which succeeds."""
        fault = self.fault
        if not isinstance(command, Exec | Discard):
            return f"not queued: {fault}; the transaction was given up, and discard ends it"
        self.fault = None
        is_exec = isinstance(command, Exec)
        return f"transaction not executed: {fault}; nothing was changed" if is_exec else ""

    def on_accepted(self, command: Command) -> None:
        """Record a command that was run or queued."""
        self.position = self.position + 1 if self.is_open else int(isinstance(command, Multi))
        if isinstance(command, Multi):
            self.is_open, self.fault = True, None
        elif isinstance(command, Exec | Discard):
            self.is_open = False

    def on_failed(self, why: str, line: str = "", command: Command | None = None) -> bool:
        """Give up the transaction that a failed line belongs to, or was meant to begin.

        `command` is that of the line, if it has one. Return whether a transaction was open.
        """
        was_open, self.is_open = self.is_open, False
        self.position = self.position + 1 if was_open else 0
        if isinstance(command, Exec | Discard):
            self.fault = None
        elif was_open or _means_multi(line):
            self.fault = why
        return was_open


def _means_multi(line: str) -> bool:
    words = line[:_TYPO_LENGTH_MAX].lower().replace("#", " ").split()
    return any(
        difflib.get_close_matches(word.strip("\"'"), ["multi"], cutoff=_TYPO_SIMILARITY)
        for word in words[:1]
    )
