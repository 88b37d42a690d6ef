"""A plain GET of one key as a `RequestRun`: one READ of the key and its companions.

The server checks rights and limits. Whatever it refuses or fails to read, and any large value, is
answered by `_reads` instead, which words the errors, outlasts an election and reserves memory.
"""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING, Final, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_consul._core.entries import check_key, entry_of, names_of
from vaylix_consul._core.responses import HttpError
from vaylix_consul._reads import answer_for
from vaylix_consul._routes import KV_GET, route_of
from vaylix_server.wire_protocols import RequestRun
from vaylix_storage import commands as log
from vaylix_storage.encoded import IS_NATIVE, decode_results

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_consul._core.parser import Head
    from vaylix_server.wire_protocols import ServiceContext

_PLAIN_PARAMETERS: Final = frozenset(("raw", "consistent", "stale", "token", "dc"))
_RESULT_BYTES_MAX: Final = 64 * 1024
_encode: Final = msgspec.msgpack.Encoder().encode


def native_get(
    head: Head, context: ServiceContext, done: Callable[[NativeGet | None], None]
) -> RequestRun | None:
    """Return the run for a request, or None if it is no plain GET.

    `done` gets None when the request is answered, and otherwise what must be repeated.
    """
    is_plain = head.method == b"GET" and _PLAIN_PARAMETERS.issuperset(head.query)
    if not (IS_NATIVE and is_plain and head.keeps_alive):
        return None
    try:
        route, key = route_of(head)
        if route is not KV_GET:
            return None
        check_key(key, context.settings.max_key_bytes)
    except HttpError:
        return None
    source = NativeGet(head, key, context, done)
    return RequestRun(_encode(log.Read(names_of(key))), 1, source, name=route.name)


class NativeGet:
    """The `RunSource` of `vaylix_server.wire_protocols`, which describes the methods."""

    __slots__ = ("_context", "_done", "_key", "head", "started")

    def __init__(
        self,
        head: Head,
        key: bytes,
        context: ServiceContext,
        done: Callable[[NativeGet | None], None],
    ) -> None:
        self.head = head
        self.started = monotonic()
        self._key = key
        self._context = context
        self._done = done

    def send_results(self, _first: int, results: bytes) -> bytes:
        if len(results) > _RESULT_BYTES_MAX:
            return self._repeat()
        # The items of the storage have the same fields.
        return self._answer(cast("vtp.Items", decode_results(results)[0]))

    def send_reply(self, _index: int, reply: vtp.Reply) -> bytes:
        if not isinstance(reply, vtp.Items) or len(reply.items[0].value or b"") > _RESULT_BYTES_MAX:
            return self._repeat()
        return self._answer(reply)

    def requests(self, _index: int) -> Sequence[vtp.Request]:
        self._repeat()
        return ()

    def request_ids(self, _first: int, _count: int) -> Sequence[tuple[bytes, str]]:
        return [(bytes(16), KV_GET.name)]

    def _answer(self, read: vtp.Items) -> bytes:
        entry = entry_of(self._key, {item.key: item for item in read.items}, read.now_ms)
        is_raw = "raw" in self.head.query
        response, _ = answer_for(entry, read.now_ms, self._context.status, is_raw=is_raw)
        self._done(None)
        return response.encode(keeps_alive=True)

    def _repeat(self) -> bytes:
        self._done(self)
        return b""
