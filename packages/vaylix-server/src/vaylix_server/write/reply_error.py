"""Ends a command that runs as a task, from any depth of its calls."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_protocol import ErrorReply


class ReplyError(Exception):
    """The client gets `reply`."""

    def __init__(self, reply: ErrorReply) -> None:
        super().__init__(reply.message)
        self.reply = reply
