"""Open connections, as SHOW CLIENTS and CLOSE CLIENT see them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple, Protocol, TypeAlias

# A rate covers one to two of these periods.
RATE_SAMPLE_SECONDS: Final = 5.0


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
    # The name of the protocol.
    port: str
    request_count: int
    requests_per_second: float
    name: str

    def __str__(self) -> str:
        """Return the value of its entry; only the user name can hold spaces."""
        return (
            f"user={self.username} address={self.address} age={self.age_seconds:.1f} "
            f"idle={self.idle_seconds:.1f} last={self.last_command} waiting={self.waiting_bytes} "
            f"port={self.port} requests={self.request_count} rate={self.requests_per_second:.1f} "
            f"name={self.name}"
        )


class RequestRate:
    """The rate of a counter since the sample before the last, so that requests need no clock."""

    __slots__ = ("_newer", "_older")

    def __init__(self, now: float) -> None:
        self._older = self._newer = (now, 0)

    def sample(self, now: float, count: int) -> None:
        """Move the window on."""
        self._older, self._newer = self._newer, (now, count)

    def per_second(self, now: float, count: int) -> float:
        """Return the rate over at least a period: the login of a new connection is no load."""
        since, earlier_count = self._older
        return (count - earlier_count) / max(RATE_SAMPLE_SECONDS, now - since)


class OpenConnection(Protocol):
    """A session, as administrators see it."""

    def status(self) -> ClientStatus:
        """Return its present state."""

    def sample_rate(self, now: float) -> None:
        """Take a sample for its `RequestRate`."""

    def adopt_settings(self) -> None:
        """Renew its copies of live settings."""

    def end(self, reason: str) -> None:
        """Close it after the replies to all earlier requests; the reason is logged."""

    def stop(self) -> None:
        """Read no further request; close when all that were read are answered."""

    def abort(self) -> None:
        """Close at once."""

    def resume(self) -> None:
        """Process the input that waits in its codec, unless it is held."""


# All connections by their number, oldest first.
Clients: TypeAlias = Mapping[int, OpenConnection]
