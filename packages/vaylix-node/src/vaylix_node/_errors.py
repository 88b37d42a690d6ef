"""The errors of a node. Those of a proposal or a membership change say whether it has happened."""

from __future__ import annotations


class NodeError(Exception):
    """Base of every exception that this package raises on purpose."""


class NotAppliedError(NodeError):
    """The command or cluster change was not applied, and never will be. It is safe to repeat it."""


class NodeStoppedError(NotAppliedError):
    """This node does not run, so it is of no use to repeat the call here.

    `__cause__` is the exception of the state machine or the disk, if one has stopped the node.
    """


class OutcomeUnknownError(NodeError):
    """The requested operation, such as a proposed command, may have happened, or may still."""


class ReadTimeoutError(NodeError, TimeoutError):
    """The node could not confirm within a read's timeout that it has all committed commands."""


class DirectoryError(NodeError):
    """The data directory cannot be used. Nothing in it was changed."""

    def __init__(self, cause: str, remedy: str) -> None:
        super().__init__(cause, remedy)
        self.cause = cause
        self.remedy = remedy

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}"
