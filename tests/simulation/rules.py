"""How a scenario says that a promise of the manual is broken."""

import asyncio

from simulation.world.loop import loop

# Virtual time in which a cluster must settle: several elections, and a snapshot.
SETTLE_SECONDS = 30
_POLL_SECONDS = 0.4


class ViolationError(Exception):
    """A broken promise. Shrinking keeps the `rule`, so that names no node, key or number."""

    def __init__(self, rule, *details):
        self.rule, self.details = rule, " ".join(map(str, details))
        super().__init__(f"{rule}: {self.details}")


class NotYetError(ViolationError):
    """A promise that `eventually` gives time to come true."""


def require(condition, rule, *details):
    """For a rule that holds at each moment."""
    if not condition:
        raise ViolationError(rule, *details)


def expect(condition, rule, *details):
    """For a rule that holds after a while."""
    if not condition:
        raise NotYetError(rule, *details)


async def eventually(attempt, *arguments, seconds=SETTLE_SECONDS):
    """Return the result of the first attempt that raises no `NotYetError`."""
    deadline = loop.now + seconds
    while True:
        try:
            return await attempt(*arguments)
        except NotYetError:
            if loop.now > deadline:
                raise
        await asyncio.sleep(_POLL_SECONDS)
