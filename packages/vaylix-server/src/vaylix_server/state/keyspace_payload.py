"""The payload of a KEYSPACE batch, in MessagePack. Its commands can stay encoded throughout.

    [access revision, principals, commands]
    [closed origins, sources, access revision, principals, commands]     from version 7 on

Closed origins and sources change no state; see `outcomes`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.access import Principal
from vaylix_storage.commands import Command

if TYPE_CHECKING:
    from collections.abc import Sequence


class KeyspacePayload(msgspec.Struct, frozen=True, array_like=True):
    """Commands, and the access state they were admitted under.

    `principals` holds runs of (principal, number of commands) in the order of the commands. Where
    users or roles have changed since `access_revision`, each command is checked again for its
    principal.
    """

    access_revision: int
    principals: list[tuple[Principal, int]]
    commands: list[Command]


class Source(msgspec.Struct, frozen=True, array_like=True):
    """Where the `count` commands from position `first` of a batch came from. They are one run."""

    first: int
    count: int
    # The stream in which a follower has forwarded the run, or 0; and the run's number there.
    stream: int
    number: int
    # The positions in the run of the commands that are not logged.
    skipped: tuple[int, ...] = ()
    # For a client that recovers outcomes: its connection, the joined ids of the run, and its user.
    origin: bytes = b""
    request_ids: bytes = b""
    principal: Principal = ""


ID_BYTES: Final = 16
# The first byte of a payload with sources: an array of five items.
_HAS_SOURCES: Final = 0x95
_ENCODE: Final = msgspec.msgpack.Encoder().encode
decode_sources: Final = msgspec.msgpack.Decoder(list[Source]).decode
_DECODE: Final = msgspec.msgpack.Decoder(KeyspacePayload).decode
_DECODE_SOURCED: Final = msgspec.msgpack.Decoder(
    tuple[msgspec.Raw, msgspec.Raw, int, list[tuple[Principal, int]], list[Command]]
).decode
_DECODE_SOURCED_OUTLINE: Final = msgspec.msgpack.Decoder(
    tuple[tuple[bytes, ...], msgspec.Raw, int, msgspec.Raw, msgspec.Raw]
).decode
_DECODE_OUTLINE: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw, msgspec.Raw]).decode
_SHORT_ARRAY_STARTS: Final = [bytes((0x90 | count,)) for count in range(1 << 4)]


def decode_payload(payload: bytes) -> KeyspacePayload:
    """Decode a payload, without its sources; raises `msgspec.MsgspecError`."""
    if payload and payload[0] == _HAS_SOURCES:
        return KeyspacePayload(*_DECODE_SOURCED(payload)[2:])
    return _DECODE(payload)


def encode_items(commands: list[Command]) -> bytes:
    """Encode commands one behind the other."""
    return _ENCODE(commands)[len(array_start(len(commands))) :]


def join_payload(
    access_revision: int,
    principals: list[tuple[Principal, int]],
    count: int,
    parts: list[bytes],
    closed: Sequence[bytes] = (),
    sources: Sequence[object] = (),
) -> bytes:
    """Return the payload for parts that hold `count` encoded commands in all."""
    # It ends with its commands; an empty array of them is one byte.
    fields = (access_revision, principals, ())
    head = _ENCODE((closed, sources, *fields) if closed or sources else fields)[:-1]
    return b"".join([head, array_start(count), *parts])


def outline(payload: bytes, count: int) -> tuple[tuple[bytes, ...], bytes, int, int]:
    """Return closed origins, encoded sources, access revision and the offset of the commands."""
    if payload[0] == _HAS_SOURCES:
        closed, raw, access_revision, _, commands = _DECODE_SOURCED_OUTLINE(payload)
        sources = bytes(raw)
    else:
        closed, sources = (), b""
        access_revision, _, commands = _DECODE_OUTLINE(payload)
    offset, start = len(payload) - len(commands), array_start(count)
    assert payload.startswith(start, offset), "its commands are not as many as it says"
    return closed, sources, access_revision, offset + len(start)


def array_start(count: int) -> bytes:
    """Return what stands before the items of an array."""
    if count < 1 << 4:
        return _SHORT_ARRAY_STARTS[count]
    if count < 1 << 16:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")
