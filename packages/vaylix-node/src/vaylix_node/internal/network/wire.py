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

A struct is encoded as an array: tag and field order are the protocol, the names are not.

Each stream carries messages in one direction, from the node that has dialed; the acceptor may only
refuse. A node thus has a stream of its own for what it sends, and needs no order between the two.
"""

from __future__ import annotations

import hmac
import zlib
from collections.abc import Generator
from functools import reduce
from hashlib import sha256
from operator import or_
from struct import Struct
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

from vaylix_replication import Message, decode_message
from vaylix_replication.errors import MalformedMessageError

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "FRAME_BYTES_MAX",
    "HANDSHAKE_BYTES_MAX",
    "NONCE_BYTES",
    "NOTICE_CODES_MAX",
    "PLAIN_DIALECT",
    "SECRET_ID_BYTES",
    "STREAM_VERSION",
    "AddLearner",
    "ClockReading",
    "Control",
    "Dialect",
    "Hello",
    "InitialState",
    "Leave",
    "MinMatchIndex",
    "Moved",
    "Notice",
    "NoticeError",
    "Opening",
    "PeerStream",
    "Refusal",
    "Removed",
    "StreamError",
    "TransferLeader",
    "encode_frame",
]

STREAM_VERSION: Final = 1
NONCE_BYTES: Final = 32
NOTICE_CODES_MAX: Final = 16
SECRET_ID_BYTES: Final = 8
# The largest frame of an unauthenticated connection.
HANDSHAKE_BYTES_MAX: Final = 64 * 1024
# The largest batch, or the largest chunk of a snapshot, with the rest of its message.
FRAME_BYTES_MAX: Final = 17 * 1024 * 1024

_HEADER: Final = Struct(">II")
_CONTROL: Final = b"\x00"
_Name = Annotated[str, msgspec.Meta(max_length=255)]
_Address = Annotated[str, msgspec.Meta(max_length=1024)]
_Nonce = Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class StreamError(Exception):
    """The stream cannot continue. `refusal_frame` is what to send before it is closed.

    `notice` goes to the other node with the refusal of its hello.
    """

    def __init__(
        self, reason: str, refusal_frame: bytes = b"", *, notice: Notice | None = None
    ) -> None:
        super().__init__(reason)
        self.refusal_frame = refusal_frame
        self.notice = notice


class NoticeError(StreamError):
    """The other node has refused `own_hello` with a notice, which is not verified yet."""

    def __init__(self, reason: str, received: Notice, own_hello: Hello) -> None:
        super().__init__(reason)
        self.received = received
        self.own_hello = own_hello


class Control(msgspec.Struct, frozen=True, array_like=True):
    """A message that is not Raft's. Applications have the tags 6, 15, 32, 33, and from 64 on."""


class Hello(Control, frozen=True, tag=1, kw_only=True):
    """Who the sender is. `cluster_id` is empty on a new node, which belongs to no cluster.

    `cluster_name` is what operators call the cluster. `semantics_version` is the newest state
    machine version that the node supports. `directory_id` is that of the data directory: a name
    with another directory is another node. `initial_members` are the nodes that a new node is
    configured to bootstrap a cluster with. `wall_ms` is its wall clock, to detect skew. A member
    also sends its address, and the term and index with which its log ends.
    """

    version: int = STREAM_VERSION
    program: _Name
    semantics_version: int
    node_id: _Name
    directory_id: _Name
    cluster_name: _Name
    cluster_id: _Name
    initial_members: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=255)] = ()
    wall_ms: int
    nonce: _Nonce
    address: _Address = ""
    log_end: tuple[int, int] = (0, 0)
    # Whether it keeps the cluster secret when the log brings it.
    logs_secret: bool = False
    # Of the secrets that a member accepts; the two use the dialer's first that both have.
    secret_ids: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=16)] = ()
    # Set by a member that admits new nodes by the administrator's password in its log.
    password_salt: bytes = b""
    # See `ClockReading`.
    heard: tuple[int, int, int] | None = None
    # Whether it knows forwarded requests, which would end the stream of an older node.
    accepts_forwards: bool = False


class Proof(Control, frozen=True, tag=2):
    """The sender knows the key."""

    code: bytes


class Notice(Control, frozen=True, tag=11):
    """Proof that the recipient must stop serving; see `members.notices`. Part of a `Refusal`."""

    kind: _Name
    sender: _Name
    codes: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=NOTICE_CODES_MAX)]


class Refusal(Control, frozen=True, tag=3):
    """Why the sender closes the stream, for the log of the other node."""

    reason: Annotated[str, msgspec.Meta(max_length=4096)]
    # Older releases skip it.
    notice: Notice | None = None


class InitialState(Control, frozen=True, tag=4, kw_only=True):
    """The cluster state that a new node has to store: it is a member from now on.

    `members` are (name, address, directory id), ordered by name. `begins_log` says whether the log
    of the recipient begins with them.
    """

    cluster_name: _Name
    cluster_id: _Name
    secret: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    members: Annotated[tuple[tuple[_Name, _Address, _Name], ...], msgspec.Meta(max_length=255)]
    begins_log: bool = True


class TransferLeader(Control, frozen=True, tag=5):
    """The sender wants to lead: the recipient is to hand leadership to it, if it has that."""


class MinMatchIndex(Control, frozen=True, tag=7):
    """Every member has the log up to this entry, so no other node needs what is before it."""

    index: int


class Leave(Control, frozen=True, tag=8):
    """The sender, which has led until now, is to be removed from the cluster."""


class Removed(Control, frozen=True, tag=9):
    """The recipient is no longer a member of the cluster."""


class AddLearner(Control, frozen=True, tag=10):
    """A new node asks to become a read replica. A member forwards that to the leader."""

    node_id: _Name
    address: _Address
    directory_id: _Name


class Moved(Control, frozen=True, tag=19):
    """The sender reaches the recipient, its leader, at this address, and not at the logged one."""

    address: _Address


class ClockReading(Control, frozen=True, tag=31):
    """The wall clock of the sender, and the latest time that it has heard of a leader.

    `heard` is the term of that leader, its time, and how many milliseconds ago it had that time.
    """

    wall_ms: int
    heard: tuple[int, int, int] | None


_OWN_TYPES: Final = (
    *(Hello, Proof, Refusal, InitialState, TransferLeader, MinMatchIndex),
    *(Leave, Removed, AddLearner, Moved, ClockReading),
)
_Received = Message | Control
# Yields the bytes to send, and gets those that arrive. It returns when the stream begins, or raises
# `StreamError`.
Opening = Generator[bytes, bytes, None]


class Dialect:
    """What an application adds to the protocol.

    `opening` is the dialer's side of what precedes the stream. `wrong_key` is the reason with which
    a wrong proof is refused.
    """

    def __init__(
        self,
        *,
        message_types: tuple[type[Control], ...] = (),
        opening: Callable[[], Opening] | None = None,
        wrong_key: str = "the other node has another secret; give all nodes the same one",
    ) -> None:
        types = reduce(or_, _OWN_TYPES + message_types)
        self.decode: Callable[[memoryview], Control] = msgspec.msgpack.Decoder(types).decode
        self.opening = opening
        self.wrong_key = wrong_key


PLAIN_DIALECT: Final = Dialect()


def encode_frame(content: bytes | Control) -> bytes:
    """Return the frame of an encoded `Message`, or of a `Control`."""
    body = content if isinstance(content, bytes) else _CONTROL + msgspec.msgpack.encode(content)
    return _HEADER.pack(len(body), zlib.crc32(body)) + body


class PeerStream:
    """One end of a stream: bytes in, messages out.

    `authorize` gets the hello of the other node, and returns the key that both must know; it raises
    `StreamError` to refuse that node. `to_send` collects the bytes of the handshake; the owner
    sends and clears it after each call. `on_proof` is told whether the other node's proof is
    correct, and may refuse it all the same.
    """

    __slots__ = (
        "_authorize",
        "_buffer",
        "_dialect",
        "_dials",
        "_expected",
        "_hello",
        "_key",
        "_on_proof",
        "_own_hello",
        "_transcript",
        "is_authenticated",
        "peer",
        "to_send",
    )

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
        self._authorize = authorize
        self._dials = dials
        self._buffer = bytearray()
        self._expected: type[Hello | Proof] = Hello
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

    def receive(self, data: bytes) -> list[_Received]:
        """Return what the bytes complete; raises `StreamError`, after which nothing is read."""
        self._buffer += data
        received: list[_Received] = []
        position = 0
        while len(self._buffer) - position >= _HEADER.size:
            length, checksum = _HEADER.unpack_from(self._buffer, position)
            limit = FRAME_BYTES_MAX if self.is_authenticated else HANDSHAKE_BYTES_MAX
            if not 0 < length <= limit:
                raise _refuse(f"a frame has {length} bytes; up to {limit} are accepted here")
            start = position + _HEADER.size
            if len(self._buffer) < start + length:
                break
            with memoryview(self._buffer) as view:
                body = bytes(view[start : start + length])
            if zlib.crc32(body) != checksum:
                raise _refuse("a frame does not match its checksum")
            position = start + length
            self._handle(body, received)
        del self._buffer[:position]
        return received

    def _handle(self, body: bytes, received: list[_Received]) -> None:
        if body[:1] != _CONTROL:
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
            reason = f"refused by the other node: {control.reason}"
            if control.notice is not None:
                raise NoticeError(reason, control.notice, self._own_hello)
            raise StreamError(reason)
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
        try:
            self._key = self._authorize(hello)
        except StreamError as error:
            raise _refuse(str(error), error.notice) from None
        own, other = self._hello[_HEADER.size :], body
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
        role: Literal[b"dialer", b"acceptor"] = b"dialer" if dialer else b"acceptor"
        return hmac.digest(self._key, role + self._transcript, "sha256")


def _refuse(reason: str, notice: Notice | None = None) -> StreamError:
    return StreamError(reason, encode_frame(Refusal(reason[:4096], notice)), notice=notice)
