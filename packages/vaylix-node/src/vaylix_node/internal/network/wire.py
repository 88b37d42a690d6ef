"""The messages between nodes that are not Raft's, and the errors of a stream.

A struct is encoded as an array: tag and field order are the protocol, the names are not.
"""

from __future__ import annotations

from collections.abc import Generator
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable


STREAM_VERSION: Final = 1
NONCE_BYTES: Final = 32
NOTICE_CODES_MAX: Final = 16
SECRET_ID_BYTES: Final = 8

_Name = Annotated[str, msgspec.Meta(max_length=255)]
_Address = Annotated[str, msgspec.Meta(max_length=1024)]
_Nonce = Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


def other_directory_reason(node_id: str) -> str:
    """Return why a member is refused that has lost its directory. All releases use these words."""
    return (
        f"{node_id} is known with another data directory; a node that has lost its own must be "
        "removed from the cluster and added again"
    )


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


class RefusedError(StreamError):
    """The other node has refused this one."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"refused by the other node: {reason}")
        self.reason = reason


class NoticeError(RefusedError):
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
    # Release 0.19 requires this field, `accepts_forwards` and `accepts_views` to be true.
    logs_secret: bool = True
    # Of the secrets that a member accepts; the two use the dialer's first that both have.
    secret_ids: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=16)] = ()
    # Set by a member that admits new nodes by the administrator's password in its log.
    password_salt: bytes = b""
    # See `ClockReading`.
    heard: tuple[int, int, int] | None = None
    accepts_forwards: bool = True
    accepts_views: bool = True
    # A server of release 0.19 would end the stream at a message about the waiters of a lock.
    accepts_lock_waiters: bool = False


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
    notice: Notice | None = None


class InitialState(Control, frozen=True, tag=4, kw_only=True):
    """The cluster state that a new node has to store: it is a member from now on.

    `members` are (name, address, directory id), ordered by name. `begins_log` says whether the log
    of the recipient begins with them. `awaited` are the other voters that may still lack the state.
    """

    cluster_name: _Name
    cluster_id: _Name
    secret: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    members: Annotated[tuple[tuple[_Name, _Address, _Name], ...], msgspec.Meta(max_length=255)]
    begins_log: bool = True
    awaited: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=255)] = ()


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
