"""The stream between two nodes, without a socket: frames, and a mutually authenticated handshake.

A connection is such a stream from its start, or after the `Dialect.opening` of the application:

    dialer                          acceptor
    Hello             ->
                      <-            Hello
    Proof             ->
                      <-            Proof
    messages of vaylix_replication  ->

    frame    length of the body u32 | CRC-32 of the body u32 | body; big endian
    body     0x00, then MessagePack of a `Control`; or an encoded `Message`

A proof is an HMAC over both hellos, with the key that the two share; each hello has a random nonce,
so no proof is good for another connection. The dialer authenticates first, so an acceptor reveals
nothing to guess a password from. What is sent later is protected by TLS or by nothing, as the
requests of clients are.

Each stream carries messages in one direction, from the node that has dialed; the acceptor may only
refuse. A node thus has a stream of its own for what it sends, and needs no order between the two.
"""

from __future__ import annotations

import hmac
from hashlib import sha256
from struct import Struct
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from vaylix_node.internal.network.wire import (
    PLAIN_DIALECT,
    STREAM_VERSION,
    Control,
    Hello,
    NoticeError,
    Proof,
    Refusal,
    RefusedError,
    StreamError,
)
from vaylix_replication import Message, decode_message
from vaylix_replication.errors import MalformedMessageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.network.wire import Dialect, Notice


# The largest frame of an unauthenticated connection.
HANDSHAKE_BYTES_MAX: Final = 64 * 1024
# The largest batch, or the largest chunk of a snapshot, with the rest of its message.
FRAME_BYTES_MAX: Final = 17 * 1024 * 1024

_HEADER: Final = Struct(">II")
_CONTROL: Final = b"\x00"
_HEADER_BYTES: Final = 8


def encode_frame(content: bytes | Control) -> bytes:
    """Return the frame of an encoded `Message`, or of a `Control`."""
    body = content if isinstance(content, bytes) else _CONTROL + msgspec.msgpack.encode(content)
    return _HEADER.pack(len(body), crc32(body)) + body


class PeerStream:
    """One end of a stream: bytes in, messages out.

    `authorize` gets the hello of the other node, and returns the key that both must know; it raises
    `StreamError` to refuse that node. `to_send` collects the bytes of the handshake; the owner
    sends and clears it after each call. `on_proof` is told whether the other node's proof is
    correct, and may refuse it all the same.
    """

    def __init__(
        self,
        hello: Hello,
        authorize: Callable[[Hello], bytes],
        *,
        dials: bool,
        dialect: Dialect = PLAIN_DIALECT,
        on_proof: Callable[[Hello, bool], None] | None = None,
    ) -> None:
        self._dialect = dialect
        self._own_hello = hello
        self._hello = encode_frame(hello)
        self._authorize: Callable[[Hello], bytes] | None = authorize
        self._dials = dials
        # The beginning of a frame, and the size at which its header or its body is complete.
        self._buffer = bytearray()
        self._complete_bytes = 0
        self._expected: type[Hello | Proof] | None = Hello
        self._key = b""
        self._transcript = b""
        self.peer: Hello | None = None
        self._on_proof = on_proof
        # Whether the other node has authenticated with the key.
        self.is_authenticated = False
        self.to_send = self._hello if dials else b""

    def uses(self, key: bytes) -> bool:
        """Return whether the handshake has chosen this key."""
        return self._key == key

    def close(self) -> None:
        """Drop the callbacks, which form a reference cycle with the owner. No handshake follows."""
        self._authorize = self._on_proof = self._expected = None

    def receive(self, data: bytes) -> list[Message | Control]:
        """Return what the bytes complete; raises `StreamError`, after which nothing is read."""
        received: list[Message | Control] = []
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._complete_bytes:
                return received
            data = bytes(self._buffer)
            self._buffer.clear()
        position = 0
        while True:
            end = start = position + _HEADER_BYTES
            if len(data) < start:
                break
            header: tuple[int, int] = _HEADER.unpack_from(data, position)
            length, checksum = header
            limit = FRAME_BYTES_MAX if self.is_authenticated else HANDSHAKE_BYTES_MAX
            if not 0 < length <= limit:
                raise _refuse(f"a frame has {length} bytes; up to {limit} are accepted here")
            end = start + length
            if len(data) < end:
                break
            body = data[start:end]
            if crc32(body) != checksum:
                raise _refuse("a frame does not match its checksum")
            position = end
            self._handle(body, received)
        if position < len(data):
            self._buffer += data[position:]
            self._complete_bytes = end - position
        return received

    def _handle(self, body: bytes, received: list[Message | Control]) -> None:
        if body[0] != _CONTROL[0]:
            if not self.is_authenticated or self._dials:
                raise _refuse("a message came where none is expected")
            try:
                received.append(decode_message(body))
            except MalformedMessageError as error:
                raise _refuse(f"a message cannot be read: {error}") from None
            return
        try:
            control = self._dialect.decode(memoryview(body)[1:])
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise _refuse(f"the handshake cannot be read: {error}") from None
        if isinstance(control, Refusal):
            if control.notice is not None:
                raise NoticeError(control.reason, control.notice, self._own_hello)
            raise RefusedError(control.reason)
        if self.is_authenticated and not self._dials and not isinstance(control, (Hello, Proof)):
            received.append(control)
        elif self.is_authenticated or type(control) is not self._expected:
            raise _refuse("the handshake is out of order")
        elif isinstance(control, Hello):
            self._handle_hello(control, body)
        else:
            assert isinstance(control, Proof)
            self._handle_proof(control)

    def _handle_hello(self, hello: Hello, body: bytes) -> None:
        if hello.version != STREAM_VERSION:
            raise _refuse(
                f"{hello.node_id} ({hello.program}) speaks version {hello.version} of the peer "
                f"protocol, this node speaks version {STREAM_VERSION}"
            )
        self.peer = hello
        assert self._authorize is not None
        try:
            self._key = self._authorize(hello)
        except StreamError as error:
            raise _refuse(str(error), error.notice) from None
        own, other = self._hello[_HEADER_BYTES:], body
        first, second = (own, other) if self._dials else (other, own)
        self._transcript = sha256(first).digest() + sha256(second).digest()
        self._expected = Proof
        self.to_send += self._prove() if self._dials else self._hello

    def _handle_proof(self, proof: Proof) -> None:
        is_correct = hmac.compare_digest(proof.code, self._code(dialer=not self._dials))
        if self._on_proof is not None and self.peer is not None:
            try:
                self._on_proof(self.peer, is_correct)
            except StreamError as error:
                raise _refuse(str(error)) from None
        if not is_correct:
            raise _refuse(self._dialect.wrong_key)
        self.is_authenticated = True
        if not self._dials:
            self.to_send += self._prove()

    def _prove(self) -> bytes:
        return encode_frame(Proof(self._code(dialer=self._dials)))

    def _code(self, *, dialer: bool) -> bytes:
        role = b"dialer" if dialer else b"acceptor"
        return hmac.digest(self._key, role + self._transcript, "sha256")


def _refuse(reason: str, notice: Notice | None = None) -> StreamError:
    return StreamError(reason, encode_frame(Refusal(reason[:4096], notice)), notice=notice)
