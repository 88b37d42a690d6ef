"""The reply to FOLLOW, which comes in parts, as the outcomes of a series of calls. Pure.

The FOLLOW itself ends with the first parts, and each `NextParts` with those that have arrived
since. The final reply comes last. So a stream has the timeouts and the failover of any other call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from vaylix_protocol import Follow, Ok
from vaylix_protocol.follow import Part

if TYPE_CHECKING:
    from vaylix_protocol import Reply


class NextParts(Follow, frozen=True):
    """Is never sent. On a connection without an open FOLLOW, its outcome is `Ok`."""


class Inbox:
    """What has arrived for the latest FOLLOW that has had parts, and no call has taken."""

    def __init__(self) -> None:
        self.request_id = b""
        self._parts: list[Part] = []
        self._final: Reply | None = Ok()

    @property
    def is_open(self) -> bool:
        """Whether further parts may come."""
        return self._final is None

    def takes(self, request_id: bytes, reply: Reply | Part) -> bool:
        """Keep a part, or the final reply behind parts. Return false for any other response."""
        if isinstance(reply, Part):
            if request_id != self.request_id:
                self.request_id, self._parts, self._final = request_id, [], None
            self._parts.append(reply)
        elif request_id == self.request_id:
            self._final = reply
        return request_id == self.request_id

    def pop(self) -> Reply | None:
        """Return the outcome of the next call: a list of parts, the final reply, or None yet."""
        parts, self._parts = self._parts, []
        if parts:
            return cast("Reply", parts)
        # An error counts once: a call that is repeated after it must lead to a new FOLLOW.
        final, self._final = self._final, None if self._final is None else Ok()
        return final
