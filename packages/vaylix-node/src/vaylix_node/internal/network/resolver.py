"""Looks up the host names of peers.

`getaddrinfo` blocks, cannot be cancelled, and may take half a minute for the name of a dead node.
So each name has at most one lookup in flight, in a daemon thread of its own: it occupies no thread
of a shared pool, and the process does not wait for it when it exits.

The last answer for a name is remembered, also one that came after its timeout. It is used while
the name server is slow or fails.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.system.addresses import parse_ip

if TYPE_CHECKING:
    from collections.abc import Callable


LOOKUP_TIMEOUT_SECONDS: Final = 5.0
# How long a lookup may delay a connection to a name whose last answer is known.
REFRESH_TIMEOUT_SECONDS: Final = 0.1
# Of lookups in flight, and of remembered answers: two names for each member of the largest cluster.
NAMES_MAX: Final = 512

_Answer = tuple[str, ...]


def _getaddrinfo(host: str) -> _Answer:
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    # Unlike the first field of a socket address, this includes the scope of a link-local address.
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    return tuple(dict.fromkeys(socket.getnameinfo(each[4], numeric)[0] for each in found))


class Resolver:
    """Turns host names into IP addresses. Used on the loop's thread only.

    `look_up` is called in other threads, and may block.
    """

    def __init__(self, look_up: Callable[[str], _Answer] = _getaddrinfo) -> None:
        self._look_up = look_up
        self._loop = asyncio.get_running_loop()
        # When each lookup began, and its outcome.
        self._in_flight: dict[str, tuple[float, asyncio.Future[_Answer | Exception]]] = {}
        # The oldest answer comes first.
        self._remembered: dict[str, _Answer] = {}

    async def resolve(self, host: str) -> _Answer:
        """Return the IP addresses of a host, the preferred one first; raises OSError."""
        if parse_ip(host) is not None:
            return (host,)
        began, outcome = self._in_flight.get(host) or self._begin(host)
        timeout = LOOKUP_TIMEOUT_SECONDS
        if host in self._remembered:
            timeout = max(0.0, began + REFRESH_TIMEOUT_SECONDS - self._loop.time())
        await asyncio.wait([outcome], timeout=timeout)
        if host in self._remembered:
            return self._remembered[host]
        if not outcome.done():
            raise OSError(f"the DNS lookup of {host} takes more than {LOOKUP_TIMEOUT_SECONDS:g} s")
        answer = outcome.result()
        if isinstance(answer, Exception):
            raise OSError(f"the DNS lookup of {host} failed: {answer}")
        return answer

    def _begin(self, host: str) -> tuple[float, asyncio.Future[_Answer | Exception]]:
        if len(self._in_flight) >= NAMES_MAX:
            raise OSError(f"{host} cannot be looked up: {NAMES_MAX} DNS lookups are unanswered")
        threading.Thread(target=self._run, args=(host,), name="vaylix-dns", daemon=True).start()
        self._in_flight[host] = (self._loop.time(), self._loop.create_future())
        return self._in_flight[host]

    def _run(self, host: str) -> None:
        answer: _Answer | Exception
        try:
            answer = self._look_up(host)
        except Exception as error:  # noqa: BLE001 - otherwise the lookup stays in flight forever.
            answer = error
        # The loop may be closed by now.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._finish, host, answer)

    def _finish(self, host: str, answer: _Answer | Exception) -> None:
        if not isinstance(answer, Exception):
            self._remembered.pop(host, None)
            self._remembered[host] = answer
            if len(self._remembered) > NAMES_MAX:
                del self._remembered[next(iter(self._remembered))]
        self._in_flight.pop(host)[1].set_result(answer)
