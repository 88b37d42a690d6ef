"""Runs the coroutine of a request from the server's callbacks.

An asyncio task and its futures would cost each request three more turns of the loop. The coroutine
may await `reply_to`, and futures. It has no current task, so it cannot use `asyncio.timeout` or
`asyncio.sleep(0)`.
"""

from __future__ import annotations

import asyncio
import types
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator

    from vaylix_protocol import Reply
    from vaylix_server.wire_protocols import Submittable


@types.coroutine
def reply_to(command: Submittable) -> Generator[Submittable, Reply, Reply]:
    """Submit a command as the client of the request, and return the reply."""
    return (yield command)


class Runner:
    """One request, which is in `running` until it has ended."""

    __slots__ = ("_future", "_request", "_running", "_submit")

    def __init__(
        self,
        request: Coroutine[Submittable | asyncio.Future[object], Reply | None, None],
        submit: Callable[[Submittable, Callable[[Reply], None]], None],
        running: set[Runner],
    ) -> None:
        self._request = request
        self._submit = submit
        self._running = running
        self._future: asyncio.Future[object] | None = None
        running.add(self)

    def step(self, reply: Reply | None = None) -> None:
        """Run the request until it waits or ends."""
        if self not in self._running:
            return
        try:
            awaited = self._request.send(reply)
            if isinstance(awaited, asyncio.Future):
                self._future = awaited
                awaited.add_done_callback(lambda _: self.step())
            else:
                self._submit(awaited, self.step)
        except StopIteration:
            self._running.remove(self)
        except BaseException:
            self._running.remove(self)
            self._request.close()
            raise

    def cancel(self) -> None:
        """End the request where it waits."""
        self._running.remove(self)
        if self._future is not None:
            self._future.cancel()
        with suppress(asyncio.CancelledError):
            self._request.throw(asyncio.CancelledError())
