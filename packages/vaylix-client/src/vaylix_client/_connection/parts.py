"""The reply to FOLLOW, which comes in parts, as the outcomes of a series of calls. Pure.

The FOLLOW itself ends with the first parts, and each `NextParts` with those that have arrived
since. The final reply comes last. So a stream has the timeouts and the failover of any other call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import msgspec

from vaylix_protocol import Follow, Ok
from vaylix_protocol.follow import Part

if TYPE_CHECKING:
    from vaylix_protocol import Reply


class NextParts(Follow, frozen=True):
    """Is never sent. On a connection without an open FOLLOW, its outcome is `Ok`."""


class Parts(msgspec.Struct, frozen=True):
    """The outcome of a FOLLOW or a `NextParts` before the final reply."""

    parts: list[Part]


class Inbox:
    """What has arrived for one FOLLOW, and no call has taken."""

    def __init__(self, request_id: bytes = b"") -> None:
        self.request_id = request_id
        self.parts: list[Part] = []
        self.final: Reply | None = None if request_id else Ok()

    def pop(self) -> Reply | None:
        """Return the outcome of the next call, or None if that has to wait."""
        parts, self.parts = self.parts, []
        if parts:
            return cast("Reply", Parts(parts))
        # An error counts once: a call that is repeated after it must lead to a new FOLLOW.
        final, self.final = self.final, None if self.final is None else Ok()
        return final
