"""`asyncio.timeout` that also works in a task that goes on after a cancellation.

Before Python 3.11.3, an expired timeout raises `CancelledError` in such a task, for example in its
`finally` block. Later versions need nothing of this module.
"""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from types import TracebackType


class _TimeoutAfterCancellation(asyncio.Timeout):  # type: ignore[misc]
    """Takes only the cancellations since its entry for those of others."""

    async def __aenter__(self) -> Self:
        task = asyncio.current_task()
        assert task is not None
        self._owner, self._earlier_count = task, task.cancelling()
        await super().__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await super().__aexit__(kind, error, traceback)
        is_own = self.expired() and self._owner.cancelling() <= self._earlier_count
        if is_own and kind is asyncio.CancelledError:
            raise TimeoutError from error


def _timeout_at(when: float | None) -> asyncio.Timeout:
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        return _TimeoutAfterCancellation(when)
    return asyncio.Timeout(when)


def _timeout(delay: float | None) -> asyncio.Timeout:
    return _timeout_at(None if delay is None else asyncio.get_running_loop().time() + delay)


_IS_NEEDED = sys.version_info < (3, 11, 3)
timeout = _timeout if _IS_NEEDED else asyncio.timeout
timeout_at = _timeout_at if _IS_NEEDED else asyncio.timeout_at
