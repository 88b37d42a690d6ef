"""The secret of a cluster as a part of the applied state: the payload of the no-op that set it.

    before version 4   secret, 32 bytes | cluster id, UTF-8
    from version 4     secret, 32 bytes | 0xFF, which is not UTF-8 | MessagePack of the other fields

Data can outlive their cluster, by a recovery or a restore. The id says whose secret an entry holds.

Applying a removal marks the secret as exposed. So the need for a new one is in the state of every
node and in every snapshot, whichever leader fails when.

A new leader may log an entry before it has applied that of its predecessor. Entries are therefore
numbered, and of two with the same number the first one counts.
"""

from __future__ import annotations

from typing import Final

import msgspec

from vaylix_replication import Configuration

_SECRET_BYTES: Final = 32
_MARK: Final = b"\xff"
_Fields = tuple[str, int, bytes, tuple[str, ...], bool]
_DECODE_FIELDS: Final = msgspec.msgpack.Decoder(_Fields).decode


class ClusterSecret(msgspec.Struct, frozen=True, kw_only=True):
    """The secret of a cluster; `serial` is 0 before version 4, which has only the first two fields.

    `previous` is the secret before `current`, as long as it is valid. `members` are the ids of the
    members' directories. `is_exposed` says that a node outside of them may know `current`.
    """

    cluster_id: str
    current: bytes
    serial: int = 0
    previous: bytes = b""
    members: tuple[str, ...] = ()
    is_exposed: bool = False

    @property
    def valid(self) -> tuple[bytes, ...]:
        """The secrets that authenticate a member, the newest first."""
        return (self.current, self.previous) if self.previous else (self.current,)

    def encode(self) -> bytes:
        """Return the payload."""
        if not self.serial:
            return self.current + self.cluster_id.encode()
        fields = (self.cluster_id, self.serial, self.previous, self.members, self.is_exposed)
        return self.current + _MARK + msgspec.msgpack.encode(fields)

    @classmethod
    def decode(cls, payload: bytes) -> ClusterSecret:
        """Parse a payload; the empty one belongs to no cluster. Raises `msgspec.MsgspecError`."""
        current, rest = payload[:_SECRET_BYTES], payload[_SECRET_BYTES:]
        if not rest.startswith(_MARK):
            return cls(cluster_id=rest.decode(errors="replace"), current=current)
        cluster_id, serial, previous, members, is_exposed = _DECODE_FIELDS(rest[1:])
        return cls(
            cluster_id=cluster_id,
            current=current,
            serial=serial,
            previous=previous,
            members=members,
            is_exposed=is_exposed,
        )


def after_entry(stored: bytes, payload: bytes) -> bytes:
    """Return the state after a no-op with this payload."""
    before, entry = ClusterSecret.decode(stored), ClusterSecret.decode(payload)
    if not before.serial or before.cluster_id != entry.cluster_id:
        return payload
    if entry.serial <= before.serial:
        return stored
    if before.is_exposed and entry.current == before.current:
        return msgspec.structs.replace(entry, is_exposed=True).encode()
    return payload


def after_configuration(stored: bytes, payload: bytes) -> bytes:
    """Return the state after a configuration entry with this payload."""
    before = ClusterSecret.decode(stored)
    if not before.serial:
        return stored
    members = tuple(member.identity for member in Configuration.decode(payload).members)
    is_exposed = before.is_exposed or not set(before.members) <= set(members)
    return msgspec.structs.replace(before, members=members, is_exposed=is_exposed).encode()
