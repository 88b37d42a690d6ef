"""The payload of a KEYSPACE batch, in MessagePack. Its commands can stay encoded throughout."""

from __future__ import annotations

from typing import Final

import msgspec

from vaylix_server.access import Principal
from vaylix_storage.commands import Command


class KeyspacePayload(msgspec.Struct, frozen=True, array_like=True):
    """Commands, and the access state they were admitted under.

    `principals` holds runs of (principal, number of commands) in the order of the commands. Where
    users or roles have changed since `access_revision`, each command is checked again for its
    principal.
    """

    access_revision: int
    principals: list[tuple[Principal, int]]
    commands: list[Command]


_ENCODE: Final = msgspec.msgpack.Encoder().encode
decode_payload: Final = msgspec.msgpack.Decoder(KeyspacePayload).decode
_DECODE_OUTLINE: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw, msgspec.Raw]).decode
_SHORT_ARRAY_STARTS: Final = [bytes((0x90 | count,)) for count in range(1 << 4)]


def encode_items(commands: list[Command]) -> bytes:
    """Encode commands one behind the other."""
    return _ENCODE(commands)[len(array_start(len(commands))) :]


def join_payload(
    access_revision: int, principals: list[tuple[Principal, int]], count: int, parts: list[bytes]
) -> bytes:
    """Return the payload for parts that hold `count` encoded commands in all."""
    # It ends with its commands; an empty array of them is one byte.
    head = _ENCODE((access_revision, principals, ()))[:-1]
    return b"".join([head, array_start(count), *parts])


def locate_commands(payload: bytes, count: int) -> tuple[int, int]:
    """Return the access revision of a payload, and the offset of its first command."""
    access_revision, _, commands = _DECODE_OUTLINE(payload)
    offset, start = len(payload) - len(commands), array_start(count)
    assert payload.startswith(start, offset), "its commands are not as many as it says"
    return access_revision, offset + len(start)


def array_start(count: int) -> bytes:
    """Return what stands before the items of an array."""
    if count < 1 << 4:
        return _SHORT_ARRAY_STARTS[count]
    if count < 1 << 16:
        return b"\xdc" + count.to_bytes(2, "big")
    return b"\xdd" + count.to_bytes(4, "big")
