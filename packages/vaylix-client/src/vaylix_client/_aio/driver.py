"""Runs an operation of several steps under asyncio."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

from vaylix_client._connection.steps import Operation, Pause
from vaylix_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_client._connection.steps import Request, Step, Steps


T = TypeVar("T")


async def run_steps(steps: Steps[T], perform: Callable[[Request], Awaitable[object]]) -> T:
    """Return the result of an operation, whose calls and polls `perform` carries out."""
    operation = Operation(steps)
    while (step := operation.step) is not None:
        operation.resume(await _outcome_of(step, perform))
    return operation.result


async def run_blocking_steps(steps: Steps[T], perform: Callable[[Request], Awaitable[object]]) -> T:
    """Do as `run_steps` for an operation that uses files between its steps: in a thread."""
    run = asyncio.get_running_loop().run_in_executor
    # A single thread, so that a cancelled operation is closed only after its present work.
    thread = ThreadPoolExecutor(1, thread_name_prefix="vaylix-file")
    try:
        operation = await run(thread, lambda: Operation(steps))
        while (step := operation.step) is not None:
            await run(thread, operation.resume, await _outcome_of(step, perform))
        return operation.result
    finally:
        closed = run(thread, steps.close)
        thread.shutdown(wait=False)
        await asyncio.shield(closed)


async def _outcome_of(step: Step, perform: Callable[[Request], Awaitable[object]]) -> object:
    try:
        return await (asyncio.sleep(step.seconds) if isinstance(step, Pause) else perform(step))
    except ClientError as error:
        return error
