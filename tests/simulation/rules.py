"""How a scenario says that a promise of the manual is broken."""

import asyncio

from simulation.timeouts import timeouts
from simulation.world.loop import loop

# Virtual time in which a cluster must settle with the default timeouts: several elections, and a
# snapshot.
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


def fail_scenario(violation):
    """For code that runs within the product, which would handle a raised exception."""
    loop.call_exception_handler({"exception": violation})


async def eventually(attempt, *arguments, seconds=None):
    """Return the result of the first attempt that raises no `NotYetError`."""
    deadline = loop.now + (seconds or timeouts.extend(SETTLE_SECONDS, elections=5, acks=2))
    while True:
        try:
            return await attempt(*arguments)
        except NotYetError:
            if loop.now > deadline:
                raise
        await asyncio.sleep(_POLL_SECONDS)
