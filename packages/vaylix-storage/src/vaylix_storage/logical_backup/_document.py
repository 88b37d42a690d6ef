"""The documents of logical backups, and writing them.

A document of version 2 is compact JSON with the entries in key order. It is made chunk by chunk, so
that it need not be in memory as a whole. So its checksum is the last field.

An entry that is no string has `kind` and `typed_value_base64` in place of `value_base64`. Earlier
releases ignore unknown fields, but refuse a document in which an entry lacks that one. The version
cannot tell them, since it is written before the entries are known.

A *document*, or *dump*, is the JSON text of a backup, with one *entry* for each key.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import UNSET, UnsetType

from vaylix_storage.errors import BackupEncodingError, BackupVerificationError
from vaylix_storage.logical_backup._sidecar import Sidecar

if TYPE_CHECKING:
    from collections.abc import Sequence


VERSION_WRITTEN: Final = 2
# The `source_engine_version` of new dumps: the version of the rules of the keyspace, as Vaylix 0.9
# numbers them. It is not the storage format, on which a dump does not depend.
SOURCE_ENGINE_VERSION: Final = 3
# The beginning of each document that is written here.
DUMP_HEAD: Final = b'{"version":'
CHECKSUM_NAME: Final = "content_sha256"
# Of a key in an error.
_SHOWN_BYTES: Final = 40


class BackupEntry(msgspec.Struct, frozen=True, gc=False):
    """One key of a dump. `expires_at_ms` is Unix time, or None if the key does not expire.

    `version` counts the writes of the key since it was created.
    """

    key: bytes
    value: bytes
    expires_at_ms: int | None
    version: int
    # The number of the value's data type, as in `commands.SetTyped`; 0 is a string.
    kind: int = 0

    def is_live(self, now_ms: int) -> bool:
        """Return whether the key has not expired at `now_ms`, so that a restore would write it."""
        return self.expires_at_ms is None or self.expires_at_ms > now_ms


class EntryLimits(msgspec.Struct, frozen=True):
    """The longest key and value, in bytes, that a check or restore of a dump is to accept."""

    key_bytes_max: int
    value_bytes_max: int

    def fault_of(self, entry: BackupEntry) -> str | None:
        """Return a message if the key or value of `entry` exceeds its limit, otherwise None."""
        if len(entry.key) > self.key_bytes_max:
            return _too_long(entry, "key", len(entry.key), self.key_bytes_max)
        if len(entry.value) > self.value_bytes_max:
            return _too_long(entry, "value", len(entry.value), self.value_bytes_max)
        return None


def _too_long(entry: BackupEntry, what: str, size_bytes: int, bytes_max: int) -> str:
    start = entry.key[:_SHOWN_BYTES].decode(errors="replace")
    name = repr(start) + ("..." if len(entry.key) > _SHOWN_BYTES else "")
    return f"key {name}: the {what} has {size_bytes} bytes, {bytes_max} are allowed"


class BackupHeader(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """Everything in a document but its entries.

    `source_sequence` is the log index of the dumped state. `warning` is what its writer wants a
    reader to know, such as that the data may be old. `source_revision` is at or above the revisions
    of all keys in the dumped database. A revision is derived from the time of the write. So
    `created_at_ms` usually gives such a bound, and the field is set only if the source's revisions
    are ahead of its wall clock.
    """

    version: int = VERSION_WRITTEN
    created_at_ms: int
    source_engine_version: int = SOURCE_ENGINE_VERSION
    source_sequence: int
    warning: str | UnsetType = UNSET
    source_revision: int | UnsetType = UNSET


class BackupDocument(msgspec.Struct, frozen=True):
    """A parsed dump. It is valid, except that some values may not be valid base64.

    Such an entry has an empty value in `entries`, and `bad_values` maps its position there to an
    error message. `check_document` refuses the document unless all of these entries have expired.

    `has_checksum` is false if the dump states no checksum, as one of an earlier release or of
    another program. Otherwise the parser has verified the checksum.
    """

    header: BackupHeader
    entries: list[BackupEntry]
    bad_values: dict[int, str]
    has_checksum: bool = False


class WireEntry(msgspec.Struct, gc=False):
    """An entry of version 2 in the order of its fields; msgspec writes bytes as padded base64."""

    key: str
    value_base64: bytes
    expires_at_ms: int | None
    version: int


class _TypedWireEntry(msgspec.Struct, gc=False):
    key: str
    kind: int
    typed_value_base64: bytes
    expires_at_ms: int | None
    version: int


_ENCODER: Final = msgspec.json.Encoder()


def encode_entries(entries: Sequence[BackupEntry]) -> bytes:
    """Return the text of entries, with commas between them. Raises BackupEncodingError."""
    try:
        wire = [
            _TypedWireEntry(
                entry.key.decode(), entry.kind, entry.value, entry.expires_at_ms, entry.version
            )
            if entry.kind
            else WireEntry(entry.key.decode(), entry.value, entry.expires_at_ms, entry.version)
            for entry in entries
        ]
    except UnicodeDecodeError as error:
        raise BackupEncodingError(
            f"the key {error.object!r} is not UTF-8",
            remedy="a logical backup holds text keys only; take a snapshot instead",
        ) from error
    return _ENCODER.encode(wire)[1:-1]


class ContentChecksum:
    """The SHA-256 of the header and of each entry, as they are written here, each with a comma.

    A reader encodes what it has read, so the layout of a document does not matter.
    `source_revision` is left out, since operators may set it.
    """

    __slots__ = ("_digest",)

    def __init__(self, header: BackupHeader) -> None:
        covered = msgspec.structs.replace(
            header, source_revision=UNSET, warning=header.warning or UNSET
        )
        self._digest = sha256()
        self.add(_ENCODER.encode(covered))

    def add(self, text: bytes | memoryview) -> None:
        """Add the next entries, as `encode_entries` returns them."""
        self._digest.update(text)
        self._digest.update(b",")

    def hex(self) -> str:
        """Return the checksum of what has been added."""
        return self._digest.hexdigest()

    def require(self, stated: object) -> None:
        """Raise BackupVerificationError unless a document states this checksum."""
        if stated != self.hex():
            raise BackupVerificationError(
                "the dump does not match its checksum; use another copy, or remove the field "
                f"{CHECKSUM_NAME} and any sidecar if you have edited the dump on purpose"
            )


def sidecar_of(header: BackupHeader, entry_count: int, size_bytes: int, digest: str) -> Sidecar:
    """Return the sidecar of a document with these facts."""
    return Sidecar(
        backup_version=header.version,
        created_at_ms=header.created_at_ms,
        source_engine_version=header.source_engine_version,
        source_sequence=header.source_sequence,
        entry_count=entry_count,
        byte_len=size_bytes,
        sha256=digest,
    )


class DocumentWriter:
    """Writes one document: `begin`, `feed` in key order any number of times, `end`.

    `source_node_id` is recorded in the sidecar. If it is given, `BackupDirectory.write` refuses to
    replace a dump of another node.
    """

    def __init__(self, header: BackupHeader, source_node_id: str | None = None) -> None:
        self.header = header
        self.source_node_id = source_node_id
        self.entry_count = 0
        self.byte_count = 0
        self._digest = sha256()
        self._checksum = ContentChecksum(header)
        self._last_key: bytes | None = None

    def begin(self) -> bytes:
        """Return the first bytes of the document."""
        return self._count(_ENCODER.encode(self.header)[:-1] + b',"entries":[')

    def feed(self, entries: Sequence[BackupEntry]) -> bytes:
        """Return the next bytes of the document, which encode `entries`.

        The caller must pass the keys in ascending order, within a call and across calls.

        Raises BackupEncodingError for a key that is not UTF-8, which JSON cannot hold.
        """
        if entries:
            assert self._last_key is None or self._last_key < entries[0].key
            self._last_key = entries[-1].key
        return self.feed_text(encode_entries(entries), len(entries))

    def feed_text(self, text: bytes, entry_count: int) -> bytes:
        """Do as `feed`, for entries that are encoded already. Other threads run meanwhile."""
        if not entry_count:
            return b""
        self._checksum.add(text)
        chunk = b"," + text if self.entry_count else text
        self.entry_count += entry_count
        return self._count(chunk)

    def end(self) -> bytes:
        """Return the last bytes of the document."""
        return self._count(f'],"{CHECKSUM_NAME}":"{self._checksum.hex()}"}}'.encode())

    def sidecar(self) -> Sidecar:
        """Return the sidecar, with the document's length and checksum; call this after `end`."""
        digest = self._digest.hexdigest()
        sidecar = sidecar_of(self.header, self.entry_count, self.byte_count, digest)
        return msgspec.structs.replace(sidecar, source_node_id=self.source_node_id or UNSET)

    def _count(self, chunk: bytes) -> bytes:
        self.byte_count += len(chunk)
        self._digest.update(chunk)
        return chunk
