"""From bytes to the heads and bodies of requests.

llhttp checks the syntax. It cannot be paused and has no limits, so it gets one head, or a bounded
piece of one chunked body, at a time. Error texts never quote the input, which may hold a token.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote_from_bytes, unquote_plus, unquote_to_bytes

import httptools
import msgspec

from vaylix_consul._core.responses import HttpError, too_large

HEAD_BYTES_MAX: Final = 16 * 1024
# Of headers, and of query parameters.
FIELDS_MAX: Final = 100
# As in Consul. See `body_bytes_max` for larger values.
BODY_BYTES_MAX: Final = 512 * 1024
_PIECE_BYTES: Final = 8 * 1024
# Ends a head, and a chunked body.
_END: Final = b"\r\n\r\n"
# Also finds a head with bare line feeds, so that it is refused at once.
_EMPTY_LINE: Final = re.compile(rb"\n\r?\n")
_CHUNKED_HEAD: Final = b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
# Most heads differ from the one before only in their target. These need no call of llhttp.
_METHOD_AND_TARGET: Final = re.compile(rb"(GET|PUT|DELETE) (/[!-~]*)(?= )")
_REMEMBERED_BYTES_MAX: Final = 1024
_NOT_ASCII: Final = re.compile(rb"[\x80-\xff]+")
# The beginning of a target in absolute form, as clients send it to a proxy.
_SCHEME_AND_HOST: Final = re.compile(rb"https?://(?:[^/?]*@)?([^/?]*)", re.IGNORECASE)


class Head(msgspec.Struct, frozen=True, gc=False):
    """A request without its body. Header names are in lower case."""

    method: bytes
    path: bytes
    query: dict[str, str]
    headers: dict[bytes, bytes]
    # None for a chunked body.
    body_bytes: int | None
    keeps_alive: bool
    size_bytes: int
    # Whether an earlier request of the connection had the same headers.
    repeats_headers: bool = False

    @property
    def expects_continue(self) -> bool:
        """Whether the client sends its body only after a status 100."""
        return self.body_bytes != 0 and self.headers.get(b"expect", b"").lower() == b"100-continue"


class _HeadParts:
    def __init__(self) -> None:
        self.target = b""
        self.headers: dict[bytes, bytes] = {}

    def on_url(self, target: bytes) -> None:
        self.target += target

    def on_header(self, name: bytes, value: bytes) -> None:
        name, value = name.lower(), value.rstrip()
        self.headers[name] = self.headers[name] + b"," + value if name in self.headers else value


class _Chunks:
    def __init__(self) -> None:
        self.body = bytearray()
        self.on_body = self.body.extend
        self.fed_bytes = 0
        self.is_complete = False

    def on_message_complete(self) -> None:
        self.is_complete = True


class RequestParser:
    """The input of one connection. After an `HttpError` it cannot go on."""

    def __init__(self) -> None:
        self.buffer = bytearray()
        # Whether the last call has returned None for lack of input, not to keep the call short.
        self.needs_input = True
        self._searched_bytes = 0
        # An earlier head, and its bytes behind the target.
        self._known: tuple[Head, bytes] | None = None
        self._chunked: tuple[httptools.HttpRequestParser, _Chunks] | None = None

    @property
    def buffered_bytes(self) -> int:
        """The size of the input that has not been returned."""
        return len(self.buffer) + (self._chunked[1].fed_bytes if self._chunked else 0)

    def feed(self, data: bytes) -> None:
        """Add input."""
        if data:
            self.buffer += data
            self.needs_input = False

    def next_head(self) -> Head | None:
        """Return the next head, if it is complete."""
        if self.buffer.startswith((b"\r", b"\n")):
            self.buffer = self.buffer.lstrip(b"\r\n")
        found = _EMPTY_LINE.search(self.buffer, self._searched_bytes, HEAD_BYTES_MAX)
        if found is None:
            if len(self.buffer) >= HEAD_BYTES_MAX:
                raise HttpError(431, f"URL and headers may have at most {HEAD_BYTES_MAX} bytes")
            self._searched_bytes, self.needs_input = max(0, len(self.buffer) - 2), True
            return None
        self._searched_bytes = 0
        data = self._take(found.end())
        line = _METHOD_AND_TARGET.match(data)
        if line is None or len(data) > _REMEMBERED_BYTES_MAX:
            return _head_of(data)
        rest = data[line.end() :]
        if self._known is None or self._known[1] != rest:
            self._known = _head_of(data), rest
            return self._known[0]
        known, (path, query) = self._known[0], _target_of(line[2])
        return Head(
            line[1],
            path,
            query,
            known.headers,
            known.body_bytes,
            known.keeps_alive,
            len(data),
            repeats_headers=True,
        )

    def next_body(self, head: Head, bytes_max: int) -> bytes | None:
        """Return the body that follows `head`, if it is complete."""
        if head.body_bytes is None:
            return self._next_chunks(bytes_max)
        if head.body_bytes > bytes_max:
            raise _too_large(head.body_bytes, bytes_max)
        if len(self.buffer) < head.body_bytes:
            self.needs_input = True
            return None
        return self._take(head.body_bytes) if head.body_bytes else b""

    def _next_chunks(self, bytes_max: int) -> bytes | None:
        if self._chunked is None:
            chunks = _Chunks()
            self._chunked = _llhttp(chunks, _CHUNKED_HEAD), chunks
        parser, chunks = self._chunked
        # A piece never reaches into the next request, and never splits a possible end.
        end = self.buffer.find(_END, 0, _PIECE_BYTES)
        size = end + 4 if end >= 0 else max(0, min(len(self.buffer), _PIECE_BYTES) - 3)
        _feed(parser, self._take(size))
        chunks.fed_bytes += size
        # The latter includes the sizes, extensions and trailers of the chunks.
        if len(chunks.body) > bytes_max or chunks.fed_bytes > 2 * max(bytes_max, BODY_BYTES_MAX):
            raise _too_large(chunks.fed_bytes, bytes_max)
        if chunks.is_complete:
            self._chunked = None
            return bytes(chunks.body)
        self.needs_input = len(self.buffer) < len(_END)
        return None

    def _take(self, size: int) -> bytes:
        data = bytes(self.buffer[:size])
        del self.buffer[:size]
        self.needs_input = not self.buffer
        return data


def body_bytes_max(head: Head, value_bytes_max: int) -> int:
    """Return the limit for the body of a request. A raised limit of values raises it."""
    if value_bytes_max <= BODY_BYTES_MAX:
        return BODY_BYTES_MAX
    if head.path == b"/v1/txn":
        # The largest value as base64 with line breaks, and the JSON around it.
        return value_bytes_max * 3 // 2
    return value_bytes_max if head.path.startswith(b"/v1/kv/") else BODY_BYTES_MAX


def _too_large(size: int, bytes_max: int) -> HttpError:
    return too_large(f"Request body({size} bytes)", bytes_max)


def _llhttp(callbacks: object, data: bytes) -> httptools.HttpRequestParser:
    parser = httptools.HttpRequestParser(callbacks)
    _feed(parser, data)
    return parser


def _feed(parser: httptools.HttpRequestParser, data: bytes) -> None:
    try:
        parser.feed_data(data)
    except httptools.HttpParserUpgrade:
        # An offer of another protocol may be ignored. Java's client makes one by default.
        pass
    except httptools.HttpParserError as error:
        raise HttpError(400, f"this is not valid HTTP/1.1: {error}") from None


def _head_of(data: bytes) -> Head:
    if data.count(b"\n") > FIELDS_MAX + 2:
        raise HttpError(431, f"a request may have at most {FIELDS_MAX} headers")
    parts = _HeadParts()
    parser = _llhttp(parts, _with_ascii_target(data))
    target, headers, version = parts.target, parts.headers, parser.get_http_version()
    if (url := _SCHEME_AND_HOST.match(target)) is not None:
        # RFC 9112, 3.2.2: the host of the URL counts instead of the header.
        target, headers[b"host"] = target[url.end() :], url[1] or headers.get(b"host", b"")
    if version not in {"1.0", "1.1"}:
        raise HttpError(505, "this port speaks HTTP/1.1")
    encoding, length = headers.get(b"transfer-encoding"), headers.get(b"content-length", b"0")
    if encoding is not None and (encoding.lower() != b"chunked" or length != b"0"):
        raise HttpError(400, "send the body with Content-Length, or only chunked")
    if not length.isdigit() or len(length) > 20:
        raise HttpError(400, "Content-Length must be a number")
    method, connection = parser.get_method(), headers.get(b"connection", b"").lower()
    keeps_alive = b"close" not in connection if version == "1.1" else b"keep-alive" in connection
    return Head(
        method,
        *_target_of(target),
        headers,
        None if encoding else int(length),
        # The error for HEAD has a body, which a client would take for the next response.
        keeps_alive and method != b"HEAD",
        len(data),
    )


def _with_ascii_target(data: bytes) -> bytes:
    """Escape what curl sends as it was typed, and llhttp would refuse."""
    if data.isascii():
        return data
    line, end, rest = data.partition(b"\n")
    return _NOT_ASCII.sub(lambda found: quote_from_bytes(found[0]).encode(), line) + end + rest


def _target_of(target: bytes) -> tuple[bytes, dict[str, str]]:
    path, _, query = target.partition(b"?")
    return unquote_to_bytes(path) if b"%" in path else path, _query_of(query) if query else {}


def _query_of(query: bytes) -> dict[str, str]:
    fields = query.decode(errors="replace").split("&", FIELDS_MAX)
    if len(fields) > FIELDS_MAX:
        raise HttpError(400, f"a URL may have at most {FIELDS_MAX} parameters")
    found: dict[str, str] = {}
    for field in fields:
        name, _, value = field.partition("=")
        if "%" in field or "+" in field:
            name, value = unquote_plus(name), unquote_plus(value)
        found.setdefault(name, value)
    return found
