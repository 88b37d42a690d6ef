"""The *journal* of a table: its latest changes in order, until its owner takes them.

A record is an array in MessagePack, with the first three, five or six fields of `Record`. A WRITE
begins each command that can write, also one that changes nothing. A rollback removes the records of
its transaction. The journal decides no result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from vaylix_storage.keyspace._entry import Entry


WRITE: Final = 0
PUT: Final = 1
DELETE: Final = 2
EXPIRE: Final = 3
# A change of only the expiry.
RENEW: Final = 4
# A PUT of a larger value lacks it. After an edit in place, the native table keeps only 1 KiB.
VALUE_BYTES_MAX: Final = 16 * 1024

_REMOVAL_STARTS: Final = (bytes((0x95, DELETE)), bytes((0x95, EXPIRE)))


class Record(msgspec.Struct, array_like=True, gc=False):
    """The revision and time of a WRITE, or the revision and expiry of an entry."""

    action: int
    revision: int
    time_ms: int
    key: bytes = b""
    kind: int = 0
    value: bytes | None = None


_encode: Final = msgspec.msgpack.Encoder().encode
decode_journal: Final = msgspec.msgpack.Decoder(list[Record]).decode


def encode_journal(records: list[Record]) -> bytes:
    """Return the input of `decode_journal` for these records."""
    return _encode(records)


def as_array(count: int, records: bytearray | memoryview) -> bytes:
    """Return the input of `decode_journal` for so many encoded records."""
    return b"\xdd" + count.to_bytes(4, "big") + records


def may_have_removals(taken: bytes) -> bool:
    """Return whether what a table gave may have a DELETE or an EXPIRE; faster than decoding."""
    return _REMOVAL_STARTS[0] in taken or _REMOVAL_STARTS[1] in taken


class Journal:
    """The journal of the table in Python. Adding returns whether the record has fitted."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.data = bytearray()
        self._count = 0
        self._at_begin = (0, 0)

    def add_write(self, revision: int, now_ms: int) -> bool:
        """Append a WRITE."""
        return self._append((WRITE, revision, now_ms))

    def add(self, action: int, key: bytes, entry: Entry) -> bool:
        """Append any other record."""
        fields = (action, entry.revision, entry.expires_at_ms, key, entry.kind)
        has_value = action == PUT and len(entry.value) <= VALUE_BYTES_MAX
        return self._append((*fields, entry.value) if has_value else fields)

    def _append(self, fields: tuple[int | bytes, ...]) -> bool:
        record = _encode(fields)
        fits = len(self.data) + len(record) <= self._bytes_max
        if fits:
            self.data += record
            self._count += 1
        return fits

    def begin(self) -> None:
        """Note the end, for `roll_back`."""
        self._at_begin = len(self.data), self._count

    def roll_back(self) -> None:
        """Drop the records since `begin`."""
        size, self._count = self._at_begin
        del self.data[size:]

    def take(self) -> bytes:
        """See `Table.take_journal`."""
        records = as_array(self._count, self.data)
        self.data, self._count = bytearray(), 0
        return records
