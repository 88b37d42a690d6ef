"""Divides the server's work for scripts into turns, so that other clients are served meanwhile."""

from __future__ import annotations

import asyncio
from typing import Final

# A unit of work is about a microsecond, or the copying of this many bytes.
UNIT_BYTES: Final = 1024
TURN_UNITS: Final = 4000


class Pacer:
    """Counts work. Use it as `if pacer.spend(units): await pacer.pause()`."""

    def __init__(self) -> None:
        self._units = 0

    def spend(self, units: int) -> bool:
        """Count work; return whether the turn is used up."""
        self._units += units
        return self._units >= TURN_UNITS

    async def pause(self) -> None:
        """Let the event loop serve others, and begin a new turn."""
        self._units = 0
        await asyncio.sleep(0)
