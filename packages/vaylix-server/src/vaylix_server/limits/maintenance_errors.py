"""The errors of maintenance mode. Pure, since the state machine returns them, too."""

from __future__ import annotations

from vaylix_protocol import ErrorCode, ErrorReply, error_reply


def node_refusal(reason: str) -> ErrorReply:
    """Return the error for a request that the maintenance of this node does not allow."""
    return _refusal("", reason)


def cluster_refusal(reason: str) -> ErrorReply:
    """Return the error for a request that cluster maintenance does not allow."""
    return _refusal(" for the cluster", reason)


def _refusal(scope: str, reason: str) -> ErrorReply:
    code = ErrorCode.MAINTENANCE_MODE
    why = f": {reason}" if reason else ""
    return code.reply(error_reply(code).message + scope + why)
