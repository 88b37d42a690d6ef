"""Starts tasks and threads that nothing awaits, so that none of them fails unnoticed.

asyncio reports the exception of a task only when the task is freed, and its owner prevents that.
`except Exception` is not enough either: it misses the panic of a library in Rust, and the
`CancelledError` of a future that somebody else has cancelled.

`on_failure` runs on the loop. By default the failure goes to the loop's exception handler, like
that of a callback.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from threading import Thread
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine


def _pass_to_loop(error: BaseException) -> None:
    context = {"message": "a background task has failed", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)


def start_task(
    work: Coroutine[None, None, None], on_failure: Callable[[BaseException], None] = _pass_to_loop
) -> asyncio.Task[None]:
    """Start a task, which the caller must keep. Its `cancel` is no failure."""

    def check(task: asyncio.Task[None]) -> None:
        if not (task.cancelled() and task.cancelling()):
            try:
                task.result()
            except BaseException as error:  # noqa: BLE001 - passed on.
                on_failure(error)

    task = asyncio.create_task(work)
    task.add_done_callback(check)
    return task


def start_thread(
    work: Callable[[], None],
    name: str,
    loop: asyncio.AbstractEventLoop,
    on_failure: Callable[[BaseException], None] = _pass_to_loop,
) -> Thread:
    """Start a daemon thread."""

    def run() -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - passed on.
            # The loop may be closed by now.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(on_failure, error)

    thread = Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread
