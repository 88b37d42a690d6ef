"""Open connections, as SHOW CLIENTS and CLOSE CLIENT see them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol, TypeAlias


class ClientStatus(NamedTuple):
    """A connection in SHOW CLIENTS."""

    username: str
    # With the port.
    address: str
    age_seconds: float
    idle_seconds: float
    last_command: str
    # Size of the replies that the client has not read yet.
    waiting_bytes: int

    def __str__(self) -> str:
        """Return the value of its entry; only the user name can hold spaces."""
        return (
            f"user={self.username} address={self.address} age={self.age_seconds:.1f} "
            f"idle={self.idle_seconds:.1f} last={self.last_command} waiting={self.waiting_bytes}"
        )


class OpenConnection(Protocol):
    """A session, as administrators see it."""

    def status(self) -> ClientStatus:
        """Return its present state."""

    def end(self, reason: str) -> None:
        """Close it after the replies to all earlier requests; the reason is logged."""

    def resume(self) -> None:
        """Process the input that waits in its codec, unless it is held."""


# All connections by their number, oldest first.
Clients: TypeAlias = Mapping[int, OpenConnection]
