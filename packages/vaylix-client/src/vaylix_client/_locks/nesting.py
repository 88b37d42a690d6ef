"""Tells a caller that would wait for its own lock from one whose lock another task will release.

That a task or thread has acquired a lock does not show that it will also release it: it may have
handed the lock on, or serve independent requests in turn. Nesting is certain only within the `with`
statement that holds the lock. In any doubt, also about the bytecode, the acquire waits.
"""

from __future__ import annotations

import dis
import sys
from functools import lru_cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import CodeType, FrameType

    from vaylix_client._locks.lock_steps import Acquisition


# How long a caller waits for a lock that it has acquired itself, before a warning. Tests lower it.
WARNING_SECONDS = 2.0


class Block:
    """The place that has entered a lock. Create it directly in `__enter__` or `__aenter__`."""

    def __init__(self) -> None:
        self._frame = frame = sys._getframe(1).f_back  # noqa: SLF001 - it is documented.
        self._offset = 0 if frame is None else frame.f_lasti

    def encloses_caller(self) -> bool:
        """Return whether it is a `with` statement that waits for the present call."""
        frame: FrameType | None = sys._getframe()  # noqa: SLF001 - as above.
        while frame is not None and frame is not self._frame:
            frame = frame.f_back
        return frame is not None and _is_with_statement(frame.f_code, self._offset)


@lru_cache(maxsize=64)
def _is_with_statement(code: CodeType, offset: int) -> bool:
    """Return whether a `with` makes the call at this offset, and no explicit `__enter__()`."""
    executed = (each for each in dis.get_instructions(code) if each.offset <= offset)
    # Python 3.15 has a PUSH_NULL after GET_AWAITABLE.
    *_, third, second, last = (each for each in executed if each.opname != "PUSH_NULL")
    return (
        last.opname == "BEFORE_WITH"
        # From Python 3.14 on.
        or second.opname == "LOAD_SPECIAL"
        # The argument 1 marks the result of `__aenter__`.
        or (third.opname, third.arg) == ("GET_AWAITABLE", 1)
    )


def warn_if_waiting(acquisition: Acquisition, name: str) -> None:
    """Log the warning. `warnings.warn` would fail correct programs that make warnings errors."""
    if not acquisition.may_be_nested:
        return
    import logging  # noqa: PLC0415 - slow to load, and nothing else needs it

    logging.getLogger("vaylix_client").warning(
        "a task or thread waits for the lock '%s', which it has acquired itself; locks are not "
        "reentrant, so another one has to release it",
        name,
    )
