"""Replicates a state machine with Raft."""

from vaylix_node._errors import DirectoryError, NodeError, NotAppliedError, OutcomeUnknownError

__all__ = ["DirectoryError", "NodeError", "NotAppliedError", "OutcomeUnknownError"]
