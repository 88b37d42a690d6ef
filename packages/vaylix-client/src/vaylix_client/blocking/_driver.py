"""Runs an operation of several steps in the thread of the caller."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, TypeVar

from vaylix_client._connection.steps import Operation, Pause
from vaylix_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._connection.steps import Request, Steps


T = TypeVar("T")


def run_steps(steps: Steps[T], perform: Callable[[Request], object]) -> T:
    """Return the result of an operation, whose calls and polls `perform` carries out."""
    operation = Operation(steps)
    while (step := operation.step) is not None:
        outcome: object = None
        try:
            if isinstance(step, Pause):
                time.sleep(step.seconds)
            else:
                outcome = perform(step)
        except ClientError as error:
            outcome = error
        operation.resume(outcome)
    return operation.result
