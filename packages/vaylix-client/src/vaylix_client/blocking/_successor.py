"""Opens the connection with a renewed certificate in a thread, while calls use the old one."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from vaylix_client._connection.failover import LEFT
from vaylix_client.errors import ClientError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._connection.session import Cause


class _Abortable(Protocol):
    def abort(self, cause: Cause) -> None: ...


LinkT = TypeVar("LinkT", bound=_Abortable)


class Successor(Generic[LinkT]):
    """One attempt. `discard` takes no lock, since a signal handler or a forked child calls it."""

    def __init__(self, dial: Callable[[], LinkT]) -> None:
        self.has_ended = threading.Event()
        # At most one. The thread that pops it owns it.
        self._links: list[LinkT] = []
        self._is_discarded = False
        try:
            threading.Thread(
                target=self._run, args=(dial,), name="vaylix-client-certificate", daemon=True
            ).start()
        except RuntimeError:
            # The system has no thread left.
            self.has_ended.set()

    def pop(self) -> LinkT | None:
        """Hand over the connection, if there is one."""
        with suppress(IndexError):
            return self._links.pop()
        return None

    def discard(self) -> None:
        """Close the connection, now or when its dial ends."""
        self._is_discarded = True
        if (link := self.pop()) is not None:
            link.abort(LEFT)

    def _run(self, dial: Callable[[], LinkT]) -> None:
        try:
            with suppress(ClientError):
                self._links.append(dial())
            if self._is_discarded:
                self.discard()
        finally:
            self.has_ended.set()
