"""The requests of long operations, which outlast a rate limit or a failover."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar, cast

from vaylix_client._call import call_of, page
from vaylix_client._connection.retry import backoff_seconds
from vaylix_client._connection.steps import Pause, send
from vaylix_client.errors import (
    AuthenticationError,
    ClientError,
    NotLeaderError,
    PermissionDeniedError,
)
from vaylix_protocol import Scan

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_client._call import Call
    from vaylix_client._connection.steps import Send, Steps

T = TypeVar("T")

_RETRIES_MAX: Final = 10
_PAGE_KEYS: Final = 1024


async def run(operation: Steps[T], execute: Callable[[Call[object]], Awaitable[object]]) -> T:
    """Execute an operation, such as `PrefixDeletion.delete()`, and return its result.

    An *operation* is a generator that yields calls, and does no I/O itself. `execute` sends each
    call: pass the `execute` of an asyncio client or pool. Raise the `ClientError` of a call that
    the operation does not handle.
    """
    # Imported here, so that the shell starts without asyncio.
    from vaylix_client._aio.driver import run_steps  # noqa: PLC0415

    return await run_steps(operation, lambda step: execute(cast("Send", step).call))


def retried(call: Call[T]) -> Steps[T]:
    """Execute a call, and repeat it after errors that allow that."""
    for attempt in range(1, _RETRIES_MAX + 1):
        try:
            return (yield from send(call))
        except PermissionDeniedError as error:
            error.hint = 'name a prefix within your grants; "show grants" lists them'
            raise
        except ClientError as error:
            # The client has already looked for the leader, and more logins prolong a lockout.
            if not error.retryable or isinstance(error, NotLeaderError | AuthenticationError):
                raise
        yield Pause(backoff_seconds(attempt, 1))
    return (yield from send(call))


def pattern_of(prefix: str) -> str:
    """Return a pattern for a literal prefix. It may match more: wildcards cannot be escaped."""
    return prefix.partition("*")[0] + "*"


def scan(prefix: str, cursor: int) -> Steps[tuple[int, list[str]]]:
    """Return the next cursor, and a page of the keys below a literal prefix."""
    found = yield from retried(call_of(Scan(cursor, pattern_of(prefix), _PAGE_KEYS), page))
    return found.cursor, [key for key in found.keys if key.startswith(prefix)]
