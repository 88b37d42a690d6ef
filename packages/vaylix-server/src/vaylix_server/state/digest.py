"""A digest of the state, equal on all nodes that have applied the same entries.

It is the sum of the CRC-32 of each live entry with its key, of the revision counter, and of users
and roles. A sum does not depend on the order, which differs between tables. Expired entries are
left out, since nodes free them at different times.

An entry counts with all fields that a snapshot has for it. So a field that only appears with a new
state machine version needs no change here. Any change of the digest of an existing state must raise
`SCHEME`, or a rolling upgrade would take healthy nodes out of service.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import msgspec

from vaylix_server.access import encode_access_state
from vaylix_storage import KeyspaceDump

if TYPE_CHECKING:
    from vaylix_server.state.machine import StateMachine


SCHEME: Final = 1
# The fields of the section `access` before the cluster secret.
_ACCESS_FIELDS: Final = 4
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_shards: Final = msgspec.msgpack.Decoder(list[tuple[int, dict[bytes, list[Any]]]]).decode


class Digest(msgspec.Struct, frozen=True, array_like=True):
    """The digest of the state after an entry. Only those of one scheme and entry are comparable."""

    scheme: int
    index: int
    term: int
    value: int


class StateHasher:
    """Hashes the state as it was when this object was made; close it when it is given up."""

    def __init__(self, machine: StateMachine) -> None:
        self.index = machine.last_applied
        self._term = machine.last_term
        self._time_ms = machine.last_timestamp_ms
        access = msgspec.msgpack.decode(encode_access_state(machine.access))
        self._sum = crc32(_encode(access[:_ACCESS_FIELDS]))
        self._dump = KeyspaceDump(machine.keyspace.begin_iteration())

    def step(self) -> Digest | None:
        """Hash one chunk, in about a millisecond; return the digest at the end."""
        chunk, time_ms = self._dump.next_chunk(), self._time_ms
        if chunk is None:
            return Digest(SCHEME, self.index, self._term, self._sum % 2**64)
        plain, key_count = chunk
        if key_count:
            self._sum += sum(
                crc32(_encode(item))
                for _, shard in _decode_shards(plain)
                for item in shard.items()
                if not 0 < item[1][2] <= time_ms
            )
        else:
            self._sum += crc32(plain)
        return None

    def close(self) -> None:
        """Release the state."""
        self._dump.close()
