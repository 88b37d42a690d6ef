"""Runs an operation of several steps under asyncio."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

from vaylix_client._connection.steps import Operation, Pause
from vaylix_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_client._connection.steps import Poll, Send, Steps


T = TypeVar("T")


async def run_steps(steps: Steps[T], perform: Callable[[Send | Poll], Awaitable[object]]) -> T:
    """Return the result of an operation, whose calls and polls `perform` carries out."""
    operation = Operation(steps)
    while (step := operation.step) is not None:
        outcome: object = None
        try:
            if isinstance(step, Pause):
                await asyncio.sleep(step.seconds)
            else:
                outcome = await perform(step)
        except ClientError as error:
            outcome = error
        operation.resume(outcome)
    return operation.result
