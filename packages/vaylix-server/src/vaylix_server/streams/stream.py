"""One open FOLLOW, and its subscriptions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from vaylix_protocol import Ok
from vaylix_server.waits.registry import STOPPING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from vaylix_protocol import ErrorReply, Reply
    from vaylix_protocol.follow import Subscription
    from vaylix_server.state.history import Position
    from vaylix_server.streams.topics import Topic


class Outlet(Protocol):
    """The connection of a stream."""

    def delays_push(self, size_bytes: int, resume: Callable[[], None]) -> bool:
        """Return whether so many bytes must wait until `resume`, for the client or for memory."""

    def push(self, frames: bytes) -> int:
        """Send; return the socket if it may be written to until it takes less than all, or -1."""


class Member:
    """A subscription. It is *live* while it has a topic, and otherwise *behind*."""

    def __init__(self, stream: Stream, number: int, wish: Subscription) -> None:
        self.stream = stream
        self.number = number
        self.wish = wish
        # Members of one form get the same frames.
        self.form = number << 32 | stream.payload_bytes_max
        self.topic: Topic[Member] | None = None
        # While it is behind: what it has been sent, or None if it needs a reset.
        self.position: Position | None = None
        # The cursor of the request, until it is looked up.
        self.unchecked = wish.after
        # False until its first reset, if it has come without a cursor.
        self.has_cursor = wish.after is not None
        # The size of a step that had to wait, so that it is not read again in vain.
        self.step_bytes = 0
        # During a listing, the first key that is still to come.
        self.unlisted: bytes | None = None


class Stream:
    """To its session it is a WAIT without a timeout. `refusal` asks for the present rights."""

    def __init__(
        self,
        wishes: Iterable[Subscription],
        outlet: Outlet,
        payload_bytes_max: int,
        refusal: Callable[[Subscription], ErrorReply | None],
    ) -> None:
        self.outlet = outlet
        self.payload_bytes_max = payload_bytes_max
        self.refusal = refusal
        self.members = {Member(self, *each): None for each in enumerate(wishes)}
        self.live_count = 0
        # Those that wait until the outlet takes more.
        self.delayed: list[Member] = []
        # The last result of `push`. The way through session and transport doubles a send's cost.
        self.descriptor = -1
        self.sent_at = 0.0
        # Set while the stream is open.
        self.resume: Callable[[], None] = lambda: None
        self.answer: Callable[[Reply | Exception], None] | None = None
        self.on_close: Callable[[Stream], None] | None = None

    def finish(self, reply: Reply | Exception) -> None:
        """Send the final reply, unless the stream has ended."""
        if (answer := self.answer) is not None:
            self.cancel()
            answer(reply)

    def end(self) -> None:
        """Finish soon, since the next request has arrived."""
        asyncio.get_running_loop().call_soon(self.finish, Ok())

    def stop(self) -> None:
        """Finish now, since the server stops."""
        self.finish(STOPPING)

    def cancel(self) -> None:
        """Free it without a reply."""
        on_close, self.on_close, self.answer = self.on_close, None, None
        self.resume, self.delayed = lambda: None, []
        if on_close is not None:
            on_close(self)
