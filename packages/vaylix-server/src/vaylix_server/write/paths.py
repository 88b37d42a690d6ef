"""The interfaces through which sessions submit commands and get their results.

A connection gets one of these paths at its hello:

| path | kind | for | reads |
| --- | --- | --- | --- |
| `WritePath` | direct | a standalone server; followers that redirect | at once, but on a leader |
| `EnginePath` | direct | data in a data engine | from the engine |
| `LeaderPath` | | clients that ask for leader reads | confirmed by the leader; others refuse |
| `ServePath` | | followers that serve | confirmed on any node |

Classes and no protocols: compiled sessions call the methods of classes several times quicker.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from vaylix_server.write.read_gate import ReadGate

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import ErrorReply
    from vaylix_server.write.read_barrier import Confirmation
    from vaylix_server.write.run import Run


class ConnectionPath(ABC):
    """Accepts or refuses the runs of a connection. All methods run on the loop's thread."""

    def __init__(self) -> None:
        # Closed where no read can be answered from memory.
        self.read_gate = ReadGate()
        # Backpressure: sessions must not submit. They bound what they hold already.
        self.is_full = False
        # Whether any node answers like the leader; see `commands.freshness`.
        self.is_served = False

    @property
    def has_stale_reads(self) -> bool:
        """Whether reads are answered at once from a state that may be outdated."""
        return False

    @property
    def has_stale_refusals(self) -> bool:
        """Whether requests are served although users or maintenance may be outdated here."""
        return False

    @abstractmethod
    def refusal(self) -> ErrorReply | None:
        """Return why this node takes no writes, None if it does."""

    def read_refusal(self) -> ErrorReply | None:
        """Return why this node serves no data, None if it does."""
        return self.read_gate.refusal

    def role_refusal(self) -> ErrorReply | None:
        """Return why this node must not answer a WAIT or BACKUP of this path, None if it may."""
        return None

    @abstractmethod
    def read_barrier(self, done: Callable[[Confirmation], None], *, is_brief: bool = False) -> None:
        """Call `done`, later, when this node is current, or within the timeout of this path.

        With `is_brief` it does not wait for an election.
        """

    @abstractmethod
    def submit(self, run: Run) -> None:
        """Accept a run of at least one command; its owner is called back with the outcome."""

    def submit_single(self, run: Run) -> None:
        """Do the same for an owner that may be called back before this returns."""
        self.submit(run)

    @abstractmethod
    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""

    @abstractmethod
    def when_applied(self, callback: Callable[[], None]) -> None:
        """Call back, later, once all that was submitted so far is applied or has failed."""

    async def wait_applied(self) -> None:
        """Return when all that was submitted so far is applied or has failed."""
        applied = asyncio.Event()
        self.when_applied(applied.set)
        await applied.wait()


class DirectPath(ConnectionPath):
    """The one path of a server that executes runs itself. The other paths lead to it."""

    def __init__(self) -> None:
        super().__init__()
        # Set while no write could be acknowledged: sessions answer writes to keys with it.
        self.data_refusal: ErrorReply | None = None

    @abstractmethod
    def read_time_ms(self) -> int:
        """Return the time that reads see in this turn of the loop."""

    def read_time_in(self, turn: float) -> int:
        """Return `read_time_ms`, for a caller that has the time of the loop at hand."""
        del turn
        return self.read_time_ms()

    @abstractmethod
    async def drain(self) -> None:
        """Return when everything submitted has been answered."""
