"""How the command ends with `--fail`, for scripts that look at the exit code."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_client.errors import (
    AuthenticationError,
    ConfigurationError,
    ConnectError,
    LockLostError,
    LockTimeoutError,
    NotFoundError,
    NotSentError,
    OutcomeUnknownError,
    PermissionDeniedError,
)

if TYPE_CHECKING:
    from vaylix_client.errors import ClientError


REFUSED: Final = 1
USAGE: Final = 2
UNREACHABLE: Final = 3
DENIED: Final = 4
NOT_FOUND: Final = 5
OUTCOME_UNKNOWN: Final = 9
# Apart from the small numbers that the command of `lock` is likely to use.
LOCK_TIMEOUT: Final = 75
LOCK_LOST: Final = 76


def exit_code_of(error: ClientError) -> int:
    """Return the code for an error. A lost reply to a read counts as "not reached"."""
    match error:
        case OutcomeUnknownError():
            return UNREACHABLE if error.retryable else OUTCOME_UNKNOWN
        case ConnectError() | NotSentError():
            return UNREACHABLE
        case AuthenticationError() | PermissionDeniedError():
            return DENIED
        case NotFoundError():
            return NOT_FOUND
        case ConfigurationError():
            return USAGE
        case LockTimeoutError():
            return LOCK_TIMEOUT
        case LockLostError():
            return LOCK_LOST
    return REFUSED
