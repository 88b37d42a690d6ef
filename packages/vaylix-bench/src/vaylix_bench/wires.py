"""Requests as bytes, and replies counted in place: VTP2, and RESP for Redis.

A generator that builds each request and reads each reply as an object measures itself. So requests
are encoded once, before the run, and only the length and status of a reply are parsed.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from vaylix_client.hints import login_hint
from vaylix_protocol import (
    Auth,
    Compression,
    Connection,
    ConnectionSettings,
    ErrorCode,
    ErrorReply,
    Get,
    Ping,
    Response,
    Role,
    ServerHello,
    Set,
    Status,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_protocol import Command


_HEADER: Final = Struct(">6sII")
_HEADER_BYTES: Final = _HEADER.size
_REQUEST_ID_BYTES: Final = 16
_ERROR_STATUS: Final = 1
_UNANSWERED_MAX: Final = 1000


class Operation(NamedTuple):
    """A GET without a value, a SET with one, a PING without a key."""

    key: bytes = b""
    value: bytes | None = None


class Answered(NamedTuple):
    """The complete replies in the input, the errors among them, and the offset of their end."""

    replies: int
    failed: int
    end: int


class Vtp2Wire:
    """The protocol of Vaylix, without compression."""

    def __init__(self, *, is_default_password: bool = False) -> None:
        self._is_default_password = is_default_password
        self._settings = ConnectionSettings(
            client_name="vaylix-bench", compression=Compression.NONE
        )
        self._connection = Connection(Role.CLIENT, self._settings)
        self._encoder = _ready_connection(self._settings)
        self._unanswered = 0
        self.has_hello = False

    def greeting(self, username: str | None, password: str | None) -> bytes:
        """Return the first message of the handshake."""
        if username is not None and password is not None:
            self._auth: Command = Auth(username, password)
        else:
            self._auth = Ping()
        return self._connection.hello()

    def is_welcome(self, data: bytes, send: Callable[[bytes], None]) -> bool:
        """Handle handshake input; return True once logged in. ConnectionError if refused."""
        for event in self._connection.receive_data(data):
            if isinstance(event, ServerHello):
                # A refusal for the lack of TLS gets the same advice as no hello.
                self.has_hello = event.error_code != ErrorCode.TLS_HANDSHAKE_FAILED.code
                if event.status is not Status.OK:
                    raise ConnectionError(f"[{event.error_code}] {event.error_message}")
                send(self._connection.send_request(bytes(16), self._auth))
            elif isinstance(event, Response):
                if isinstance(event.reply, ErrorReply):
                    text = f"[{event.reply.code}] {event.reply.message}"
                    hint = login_hint(event.reply.code, is_default=self._is_default_password)
                    raise ConnectionError(f"{text}; {hint}" if hint else text)
                return True
            else:
                raise ConnectionError(f"the server refused the connection: {event}")
        return False

    def encode(self, operations: Sequence[Operation]) -> bytes:
        """Return requests that are sent together."""
        # The encoding connection never receives replies, and it tracks a limited number of
        # requests.
        self._unanswered += len(operations)
        if self._unanswered > _UNANSWERED_MAX:
            self._encoder, self._unanswered = _ready_connection(self._settings), len(operations)
        connection = self._encoder
        return b"".join(
            connection.send_request(number.to_bytes(16, "big"), _command(operation))
            for number, operation in enumerate(operations, self._unanswered)
        )

    def count(self, data: bytearray) -> Answered:
        """Count the complete replies at the beginning of the input."""
        count = failed = position = 0
        end = len(data)
        while end - position >= _HEADER_BYTES:
            stop = position + _HEADER_BYTES + _HEADER.unpack_from(data, position)[1]
            if stop > end:
                break
            failed += data[position + _HEADER_BYTES + _REQUEST_ID_BYTES] == _ERROR_STATUS
            count += 1
            position = stop
        return Answered(count, failed, position)

    def explain(self, data: bytes) -> str:
        """Return the message of the first error among complete replies."""
        position = 0
        while position < len(data):
            stop = position + _HEADER_BYTES + _HEADER.unpack_from(data, position)[1]
            body = data[position + _HEADER_BYTES : stop]
            if body[_REQUEST_ID_BYTES] == _ERROR_STATUS:
                connection = _ready_connection(self._settings)
                connection.send_request(body[:_REQUEST_ID_BYTES], Ping())
                (event,) = connection.receive_data(data[position:stop])
                assert isinstance(event, Response)
                assert isinstance(event.reply, ErrorReply)
                return f"[{event.reply.code}] {event.reply.name}: {event.reply.message}"
            position = stop
        return ""


def _ready_connection(settings: ConnectionSettings) -> Connection:
    """Return the client's end of a connection whose handshake was done in memory."""
    connection = Connection(Role.CLIENT, settings)
    server = Connection(Role.SERVER, ConnectionSettings(compression=Compression.NONE))
    (hello,) = server.receive_data(connection.hello())
    connection.receive_data(server.accept(hello, bytes(16)))  # type: ignore[arg-type]
    return connection


def _command(operation: Operation) -> Command:
    if operation.value is not None:
        return Set(operation.key, operation.value)
    return Get(operation.key) if operation.key else Ping()


class RespWire:
    """The protocol of Redis, as far as these operations need it."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def greeting(self, username: str | None, password: str | None) -> bytes:
        """Return the first message of the handshake."""
        if password is None:
            return _resp(b"PING")
        names = [username.encode()] if username else []
        return _resp(b"AUTH", *names, password.encode())

    def is_welcome(self, data: bytes, _send: Callable[[bytes], None]) -> bool:
        """Handle handshake input; return True once logged in. ConnectionError if refused."""
        self._buffer += data
        if b"\r\n" not in self._buffer:
            return False
        if self._buffer.startswith(b"-"):
            raise ConnectionError(self._buffer[1:].decode(errors="replace").strip())
        return True

    def encode(self, operations: Sequence[Operation]) -> bytes:
        """Return requests that are sent together."""
        parts = []
        for key, value in operations:
            if value is not None:
                parts.append(_resp(b"SET", key, value))
            else:
                parts.append(_resp(b"GET", key) if key else _resp(b"PING"))
        return b"".join(parts)

    def count(self, data: bytearray) -> Answered:
        """Count the complete replies at the beginning of the input."""
        count = failed = position = 0
        while True:
            line_end = data.find(b"\r\n", position)
            if line_end < 0:
                break
            stop = line_end + 2
            kind = data[position]
            if kind == ord("$") and data[position + 1] != ord("-"):
                stop += int(data[position + 1 : line_end]) + 2
                if stop > len(data):
                    break
            failed += kind == ord("-")
            count += 1
            position = stop
        return Answered(count, failed, position)

    def explain(self, data: bytes) -> str:
        """Return the message of the first error among complete replies."""
        for line in data.split(b"\r\n"):
            if line.startswith(b"-"):
                return line[1:].decode(errors="replace")
        return ""


def _resp(*words: bytes) -> bytes:
    parts = [b"*%d\r\n" % len(words)]
    parts += [b"$%d\r\n%s\r\n" % (len(word), word) for word in words]
    return b"".join(parts)


Wire: TypeAlias = Vtp2Wire | RespWire
