"""Encodes and decodes the reply to `Recover`.

That reply has an *entry*, a pair of key and value, for each request that it reports. The key is the
request id in hex, and the value is the encoded response to that request.

The server has kept the results of the requests, but not their commands. So inside the results of
EXEC and ATOMIC it sends every number as an `Integer`. `read_entry` turns that back into a
`CountReply` where the command answers with one.

After a lost connection, a client sends `Recover` to learn which of its requests were applied. That
also *closes* the connection's *origin*, its id in the cluster, so that no further request of it is
applied.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from vaylix_protocol._constants import ReplyKind
from vaylix_protocol._outstanding import key_count
from vaylix_protocol._replies import AtomicResult, CountReply, ExecResults, Integer
from vaylix_protocol._reply_codec import decode_reply, encode_response, split_response
from vaylix_protocol.commands import Atomic, CommandBase, Exec, reply_kind_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_protocol._replies import Reply
    from vaylix_protocol.commands import AtomicPart, Command


# The `first_id` of a `Recover` that asks for no replies, and only closes the origin.
NO_REQUEST: Final = b"\xff" * 16
# The start of the error message for a `Recover` if the node will never know which requests of the
# lost connection were applied.
UNRECOVERABLE: Final = "the outcome cannot be recovered: "


def entry_key(request_id: bytes) -> bytes:
    """Return the key of the entry for a request."""
    return request_id.hex().encode()


def write_entry(request_id: bytes, reply: Reply) -> tuple[bytes, bytes]:
    """Return key and value of the entry for a request."""
    return entry_key(request_id), encode_response(request_id, reply)


def read_entry(value: bytes, command: Command, queued: Sequence[Command] = ()) -> Reply:
    """Decode the value of an entry into the reply to `command`, the request that it answers.

    If `command` is EXEC, `queued` are the commands of its transaction. Raise RemoteProtocolError if
    `value` is not a valid reply to `command`.
    """
    parts: Sequence[Command | AtomicPart] = queued if isinstance(command, Exec) else (command,)
    if isinstance(command, Atomic):
        parts = command.commands
    _, status, reader = split_response(value)
    reply = decode_reply(status, reader, reply_kind_of(command), tuple(map(key_count, parts)))
    if isinstance(reply, ExecResults | AtomicResult):
        return replace(reply, results=tuple(map(_with_count, reply.results, parts)))
    return reply


def _with_count(result: Reply, command: Command | AtomicPart) -> Reply:
    is_count = isinstance(command, CommandBase) and command.spec.reply is ReplyKind.COUNT
    if is_count and isinstance(result, Integer):
        return CountReply(result.value)
    return result
