"""The interface through which sessions submit commands and get their results.

It has two forms: the write path, for data in memory, and the engine path, for data elsewhere.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from vaylix_server.write.read_gate import ReadGate

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import ErrorReply
    from vaylix_server.write.run import Run, RunOwner

__all__ = ["RunPath"]


class RunPath:
    """What sessions know of it. All methods run on the loop's thread.

    A class and no protocol: compiled sessions call the methods of classes several times quicker.
    """

    def __init__(self) -> None:
        # Closed where no read can be answered from memory.
        self.read_gate = ReadGate()
        # Backpressure: sessions must not submit. They bound what they hold already.
        self.is_full = False
        # Set while no write could be acknowledged: sessions answer writes to keys with it.
        self.data_refusal: ErrorReply | None = None

    def read_time_ms(self) -> int:
        """Return the time that reads see in this turn of the loop."""
        raise NotImplementedError

    def refusal(self) -> ErrorReply | None:
        """Return why this node takes no writes, None if it does."""
        raise NotImplementedError

    def note_reader(self, owner: RunOwner) -> None:
        """Record a client that was answered from memory."""
        raise NotImplementedError

    def read_time_in(self, turn: float) -> int:
        """Return `read_time_ms`, for a caller that has the time of the loop at hand."""
        del turn
        return self.read_time_ms()

    def submit(self, run: Run) -> None:
        """Accept a run of at least one command; its owner is called back with the outcome."""
        raise NotImplementedError

    def submit_single(self, run: Run) -> None:
        """Do the same for an owner that may be called back before this returns."""
        self.submit(run)

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""
        raise NotImplementedError

    def when_applied(self, callback: Callable[[], None]) -> None:
        """Call back, later, once all that was submitted so far is applied or has failed."""
        raise NotImplementedError

    async def wait_applied(self) -> None:
        """Return when all that was submitted so far is applied or has failed."""
        applied = asyncio.Event()
        self.when_applied(applied.set)
        await applied.wait()

    async def drain(self) -> None:
        """Return when everything submitted has been answered."""
        raise NotImplementedError
