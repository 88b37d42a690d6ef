"""A `RequestRun` as the server holds it, with the position of its next command.

Compiled code reads this class and calls its methods directly. Each field of a `RequestRun` and each
method of a `RunSource` costs a lookup by name, which a request without a pipeline does not share.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_server.wire_protocols import RequestRun

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_protocol import Reply
    from vaylix_server.wire_protocols import CodecEvent, RunSource


_REQUEST_RUN: Final[type[RequestRun]] = RequestRun


class RunCursor:
    """The commands of a `RequestRun`, and the methods of its `RunSource`."""

    __slots__ = ("commands", "count", "first", "name", "offset", "source")

    def __init__(self, commands: bytes, count: int, source: RunSource) -> None:
        self.commands = commands
        self.count = count
        self.source = source
        # Index and offset of the next command.
        self.first = 0
        self.offset = 0
        # See `RequestRun`.
        self.name: str | None = None

    def send_results(self, first: int, results: bytes) -> bytes:
        """See `RunSource`."""
        return self.source.send_results(first, results)

    def send_reply(self, index: int, reply: Reply) -> bytes:
        """See `RunSource`."""
        return self.source.send_reply(index, reply)

    def requests(self, index: int) -> Sequence[CodecEvent]:
        """See `RunSource`."""
        return self.source.requests(index)

    def request_ids(self, first: int, count: int) -> Sequence[tuple[bytes, str]]:
        """See `RunSource`."""
        return self.source.request_ids(first, count)


def cursor_of(event: object) -> RunCursor | None:
    """Return an event as a cursor; None if it is no run."""
    if isinstance(event, RunCursor):
        return event
    # `isinstance` is slow to say no for a class of msgspec.
    if type(event) is _REQUEST_RUN:
        return RunCursor(event.commands, event.count, event.source)
    return None
