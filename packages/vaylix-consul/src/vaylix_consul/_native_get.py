"""A plain GET of one key as a `RequestRun`: one READ of the key and its companions.

The server checks rights and limits. Whatever it refuses or fails to read, and any large value, is
answered by `_reads` instead, which words the errors, outlasts an election, reserves memory and
alternates with other requests.
"""

from __future__ import annotations

import re
from time import monotonic
from typing import TYPE_CHECKING, Final, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_consul._core.entries import LOCK, META, check_key, entry_of
from vaylix_consul._core.fields import is_on
from vaylix_consul._core.responses import HttpError
from vaylix_consul._reads import answer_for
from vaylix_consul._routes import KV_GET, route_of
from vaylix_server.wire_protocols import RequestRun
from vaylix_storage import commands as log
from vaylix_storage.encoded import IS_NATIVE, decode_results

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_consul._core.parser import Head
    from vaylix_server.wire_protocols import ServiceContext

_PLAIN_PARAMETERS: Final = frozenset(("raw", "consistent", "stale", "token", "dc"))
# The usual beginning of a request. Such a key needs no decoding, and is not reserved.
_USUAL: Final = re.compile(
    rb"GET /v1/kv/([\w./:-]{1,1000})(?:\?(?:(raw)|consistent|stale)=?)?(?= )"
).match
_RESULT_BYTES_MAX: Final = 64 * 1024
# A connection keeps the last head, which the memory budget does not count.
_HEAD_BYTES_MAX: Final = 2048
_encode: Final = msgspec.msgpack.Encoder().encode


class NativeGets:
    """The plain GETs of one connection, one at a time; the `RunSource` of each.

    `vaylix_server.wire_protocols` describes the methods of a source.
    """

    def __init__(self, context: ServiceContext) -> None:
        self._status = context.status
        self._key_bytes_max = context.settings.max_key_bytes
        # From the making of a run until it is answered, or `take_unanswered` has returned it.
        self.is_open = False
        self.is_unanswered = False
        # When the last request has arrived.
        self.started = 0.0
        self._key, self._is_raw = b"", False
        # The last request that was parsed, and its bytes behind the target if they may repeat.
        self._head: Head | None = None
        self._rest: bytes | None = None
        self._was_large = False

    def run_of(self, head: Head, data: bytes) -> RequestRun | None:
        """Return the run for a plain GET whose login is done. `data` is the input that ended it."""
        is_plain = head.method == b"GET" and _PLAIN_PARAMETERS.issuperset(head.query)
        is_small = head.size_bytes <= _HEAD_BYTES_MAX and not self._was_large
        if not (IS_NATIVE and is_plain and is_small and head.keeps_alive):
            return None
        try:
            route, key = route_of(head)
            if route is not KV_GET:
                return None
            check_key(key, self._key_bytes_max)
        except HttpError:
            return None
        found = _USUAL(data) if len(data) == head.size_bytes and head.body_bytes == 0 else None
        self._head, self._rest = head, data[found.end() :] if found else None
        return self._run(key, is_raw=is_on(head.query, "raw"))

    def run_of_similar(self, data: bytes) -> RequestRun | None:
        """Do the same without parsing, if `data` differs from the last one only in its target."""
        found = _USUAL(data)
        if found is None or data[found.end() :] != self._rest:
            return None
        return self._run(found[1], is_raw=found[2] is not None)

    def forget_headers(self) -> None:
        """Let the next request be parsed: the token of the last one is not that of the login."""
        self._rest = None

    def note_answer(self, body_bytes: int) -> None:
        """Note another answer. After a large one, a run would likely read its value in vain."""
        self._was_large = body_bytes >= _RESULT_BYTES_MAX
        if self._was_large:
            self._rest = None

    def take_unanswered(self) -> Head:
        """Return the request that must be answered in another way."""
        assert self._head is not None
        self.is_open = self.is_unanswered = False
        query = {"raw": ""} if self._is_raw else {}
        return msgspec.structs.replace(self._head, path=b"/v1/kv/" + self._key, query=query)

    def _run(self, key: bytes, *, is_raw: bool) -> RequestRun:
        self.is_open, self.started, self._key, self._is_raw = True, monotonic(), key, is_raw
        command = _encode(log.Read((key, key + META, key + LOCK)))
        return RequestRun(command, 1, self, name=KV_GET.name)

    def send_results(self, _first: int, results: bytes) -> bytes:
        if len(results) > _RESULT_BYTES_MAX:
            return self._give_up()
        # The items of the storage have the same fields.
        return self._answer(cast("vtp.Items", decode_results(results)[0]))

    def send_reply(self, _index: int, reply: vtp.Reply) -> bytes:
        if not isinstance(reply, vtp.Items) or len(reply.items[0].value or b"") > _RESULT_BYTES_MAX:
            return self._give_up()
        return self._answer(reply)

    def requests(self, _index: int) -> Sequence[vtp.Request]:
        self._give_up()
        return ()

    def request_ids(self, _first: int, _count: int) -> Sequence[tuple[bytes, str]]:
        return [(bytes(16), KV_GET.name)]

    def _answer(self, read: vtp.Items) -> bytes:
        entry = entry_of(self._key, {item.key: item for item in read.items}, read.now_ms)
        response, _ = answer_for(entry, read.now_ms, self._status, is_raw=self._is_raw)
        self.is_open = False
        return response.encode(keeps_alive=True)

    def _give_up(self) -> bytes:
        self.is_unanswered = True
        return b""
