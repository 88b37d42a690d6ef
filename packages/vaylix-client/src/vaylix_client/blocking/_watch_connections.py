"""The extra connections on which the watches of a blocking client or pool wait, one for each."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol, Self, TypeVar

from vaylix_client._steps import Send
from vaylix_client._watches import wait_call

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._call import Call
    from vaylix_client._steps import Poll

__all__ = ["Subscription", "WatchConnections"]

T = TypeVar("T")


class _Client(Protocol):
    @property
    def is_closed(self) -> bool: ...

    def execute(self, call: Call[T]) -> T: ...

    def close(self) -> None: ...

    def _interrupt(self) -> None: ...


class WatchConnections:
    """The connections of one client or pool. `connect` makes a client with its present login.

    Without a lock, for the reason that `_semaphore` gives.
    """

    def __init__(self, connect: Callable[[], _Client], poll_seconds: float) -> None:
        self._connect = connect
        self.poll_seconds = poll_seconds
        self._clients: set[_Client] = set()
        self._kept: deque[_Client] = deque()

    def join(self) -> _Client:
        """Return a client that no other watch uses."""
        with suppress(IndexError):
            return self._kept.pop()
        client = self._connect()
        self._clients.add(client)
        return client

    def leave(self, client: _Client, *, keeps: bool) -> None:
        """Undo `join`. With `keeps` one connection stays open for the next lock."""
        if keeps and not self._kept and not client.is_closed:
            self._kept.append(client)
        else:
            self._clients.discard(client)
            client.close()

    def close(self) -> None:
        """Close all connections. Watches go on with new ones, unless their client is closed."""
        self._kept.clear()
        for client in list(self._clients):
            self._clients.discard(client)
            client._interrupt()  # noqa: SLF001 - the same family of classes


class Subscription:
    """The connection of one watch: `with Subscription(...) as subscription:`."""

    def __init__(self, connections: WatchConnections, *, keeps: bool = False) -> None:
        self._connections = connections
        self._keeps = keeps
        self._client: _Client | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._client is not None:
            self._connections.leave(self._client, keeps=self._keeps)

    def perform(self, step: Send | Poll) -> object:
        """Carry out a step on the connection."""
        if self._client is not None and self._client.is_closed:
            # It was interrupted, perhaps while it connected.
            self._client.close()
        if self._client is None or self._client.is_closed:
            self._client = self._connections.join()
        if isinstance(step, Send):
            return self._client.execute(step.call)
        seconds = min(step.seconds, self._connections.poll_seconds)
        return bool(self._client.execute(wait_call([step.selector], seconds)))
