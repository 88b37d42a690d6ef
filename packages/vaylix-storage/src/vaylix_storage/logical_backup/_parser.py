"""Parsing and validating documents.

Two parsers give the same result. The fast path: what this package or Vaylix 0.9 has written is read
by msgspec, some hundred entries at a time, and must come out byte for byte the same when it is
encoded again: then it breaks no rule. Everything else (other layout, other order, version 1, any
mistake) takes the strict reader, which is ten times slower and knows every rule.

The order of checks is fixed, since it decides which error a client sees. RESTORE and
CHECK: JSON, version given, version known, the rest. VERIFY: JSON and header, version known, the
sidecar, the entries. The checksum is compared as soon as the entries have been read.

A *document* is a JSON dump of all keys.
"""

from __future__ import annotations

import re
from binascii import Error as Base64Error
from binascii import a2b_base64, b2a_base64
from hashlib import sha256
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from vaylix_storage._text import as_utf8
from vaylix_storage.commands import KIND_MAX
from vaylix_storage.errors import (
    BackupFormatError,
    BackupVerificationError,
    BackupVersionError,
)
from vaylix_storage.keyspace._entry import REVISION_MAX
from vaylix_storage.logical_backup._document import (
    CHECKSUM_NAME,
    BackupDocument,
    BackupEntry,
    BackupHeader,
    ContentChecksum,
    EntryLimits,
    encode_entries,
    sidecar_of,
)
from vaylix_storage.logical_backup._sidecar import Sidecar
from vaylix_storage.logical_backup._strict_json import (
    U32_MAX,
    U64_MAX,
    Fields,
    JsonError,
    JsonValue,
    parse_json,
)

if TYPE_CHECKING:
    from collections.abc import Iterator


_HEADER_NAMES: Final = (
    "version",
    "created_at_ms",
    "source_engine_version",
    "source_sequence",
    "source_revision",
    "entries",
    CHECKSUM_NAME,
)
_ENTRY_NAMES: Final = {
    1: ("key", "value", "expires_at_ms"),
    2: ("key", "value_base64", "expires_at_ms", "version"),
}
_NOT_BASE64: Final = "is not padded standard base64"

_WRITTEN_HEAD: Final = re.compile(
    rb'\{"version":2,"created_at_ms":(0|[1-9][0-9]{0,19}),'
    rb'"source_engine_version":(0|[1-9][0-9]{0,9}),'
    rb'"source_sequence":(0|[1-9][0-9]{0,19}),'
    # Printable ASCII that needs no escape.
    rb'(?:"warning":"([ !#-\[\]-~]{1,1000})",)?'
    rb'(?:"source_revision":(0|[1-9][0-9]{0,19}),)?"entries":\['
)
# Earlier releases write no checksum.
_WRITTEN_TAIL: Final = re.compile(rb'\](?:,"%s":"([0-9a-f]{64})")?\}\Z' % CHECKSUM_NAME.encode())
_TAIL_BYTES_MAX: Final = 128
# Inside a string the second quote would be escaped, so in JSON this is always between two objects.
_BORDER: Final = b'},{"key":"'
# Bytes that are decoded in one call, during which no other thread runs.
_CHUNK_BYTES: Final = 64 * 1024
_CHUNK_ENTRIES: Final = 256

_Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class _ReadEntry(msgspec.Struct, gc=False, kw_only=True, omit_defaults=True):
    key: str
    kind: Annotated[int, msgspec.Meta(ge=0, le=KIND_MAX)] = 0
    typed_value_base64: bytes | None = None
    value_base64: bytes | None = None
    expires_at_ms: _Unsigned | None
    version: _Unsigned


_DECODER: Final = msgspec.json.Decoder(list[_ReadEntry])
_ENCODER: Final = msgspec.json.Encoder()


class VerifyReport(msgspec.Struct, frozen=True):
    """The result of `verify_document`, with which the server answers the command BACKUP VERIFY.

    `entries` counts the unexpired entries, and `entry_count` all of them. `sha256` is the digest of
    the dump, and `warning` a note that its writer has left in it. `has_checksum` is false if the
    dump has neither a checksum nor a sidecar, so only its form is checked. `created_at_ms` is the
    Unix time at which the dump began.
    """

    entries: int
    entry_count: int
    sha256: str
    warning: str | None = None
    has_checksum: bool = True
    created_at_ms: int | None = None

    def pairs(self) -> list[tuple[str, str]]:
        """Return the report as pairs of name and value, in the order of the server's answer."""
        return [
            ("status", "ok"),
            ("entries", str(self.entries)),
            ("entry_count", str(self.entry_count)),
            ("sha256", self.sha256),
            *([] if self.warning is None else [("warning", self.warning)]),
            *([] if self.has_checksum else [("checksum", "missing")]),
            # The shell sorts by name, and scripts may rely on the beginning of its line.
            *([] if self.created_at_ms is None else [("time_ms", str(self.created_at_ms))]),
        ]


def parse_document(data: bytes) -> BackupDocument:
    """Read a document of version 1 or 2.

    Raises BackupFormatError, BackupVersionError, and BackupVerificationError for a wrong checksum.
    In a document without a checksum, a value that is not base64 is an error only if its entry has
    not expired. That depends on the time, so `check_document` checks it.
    """
    written = _read_written(data)
    if written is not None:
        return written
    try:
        fields = Fields(parse_json(_text(data)), "the document")
        version = _version(fields)
        if version not in _ENTRY_NAMES:
            raise BackupVersionError(f"backup version {version}")
        header, values, stated = _header(fields)
    except JsonError as error:
        raise BackupFormatError(str(error)) from error
    return _read_entries(header, values, stated)


class Tally:
    """Checks entries against limits, and counts them. Entries that have expired pass unchecked."""

    def __init__(self, now_ms: int, limits: EntryLimits | None) -> None:
        self.now_ms = now_ms
        self._limits = limits
        self.entry_count = self.live_count = 0
        # Of the live entries: how many are no strings, and the bytes of keys and values.
        self.typed_count = self.content_bytes = 0

    def add(self, entries: list[BackupEntry]) -> None:
        """Count the next entries. Raises BackupFormatError."""
        live, limits = live_entries(entries, self.now_ms), self._limits
        keys, values = [len(each.key) for each in live], [len(each.value) for each in live]
        typed = [each for each in live if each.kind]
        if limits is not None and live:
            # A string has no fault but its size.
            fit = max(keys) <= limits.key_bytes_max and max(values) <= limits.value_bytes_max
            for entry in typed if fit else live:
                if (fault := limits.fault_of(entry)) is not None:
                    index = self.entry_count + entries.index(entry)
                    raise BackupFormatError(f"entry {index}: {fault}")
        self.entry_count += len(entries)
        self.live_count += len(live)
        self.typed_count += len(typed)
        self.content_bytes += sum(keys) + sum(values)

    def report(self, header: BackupHeader, digest: str, *, has_checksum: bool) -> VerifyReport:
        """Return the answer to VERIFY."""
        counts, warning = (self.live_count, self.entry_count), header.warning or None
        return VerifyReport(*counts, digest, warning, has_checksum, header.created_at_ms)


def live_entries(entries: list[BackupEntry], now_ms: int) -> list[BackupEntry]:
    """Return the entries that have not expired."""
    return [each for each in entries if each.expires_at_ms is None or each.is_live(now_ms)]


def chunks_of(document: BackupDocument) -> Iterator[list[BackupEntry]]:
    """Yield the entries, some hundred at a time."""
    for start in range(0, len(document.entries), _CHUNK_ENTRIES):
        yield document.entries[start : start + _CHUNK_ENTRIES]


def check_document(
    document: BackupDocument, now_ms: int, limits: EntryLimits | None = None
) -> Tally:
    """Count the entries that a restore at `now_ms` would write.

    These are the entries that have not expired. An entry is counted even if a later one has the
    same key. Raises BackupFormatError when the value of one of them is not base64, or when one
    exceeds the `limits`.
    """
    for index, reason in document.bad_values.items():
        if document.entries[index].is_live(now_ms):
            raise BackupFormatError(reason)
    tally = Tally(now_ms, limits)
    for chunk in chunks_of(document):
        tally.add(chunk)
    return tally


def verify_document(
    data: bytes,
    now_ms: int,
    sidecar: bytes | None = None,
    limits: EntryLimits | None = None,
) -> VerifyReport:
    """Check the dump `data`. If `sidecar` is given, also check that it describes this dump.

    Raises BackupVerificationError for a fault of the whole document, such as a wrong checksum, and
    BackupFormatError for an invalid entry.
    """
    if (document := _read_written(data)) is not None:
        if sidecar is not None:
            Sidecar.parse(sidecar).verify(describe(data, document.header, len(document.entries)))
    else:
        header, values, stated = _read_header_to_verify(data)
        if sidecar is not None:
            Sidecar.parse(sidecar).verify(describe(data, header, len(values)))
        document = _read_entries(header, values, stated)
    tally = check_document(document, now_ms, limits)
    has_checksum = document.has_checksum or sidecar is not None
    return tally.report(document.header, sha256(data).hexdigest(), has_checksum=has_checksum)


def describe(data: bytes, header: BackupHeader, entry_count: int) -> Sidecar:
    """Return the sidecar that belongs to the bytes of a document."""
    return sidecar_of(header, entry_count, len(data), sha256(data).hexdigest())


# Fast path: canonical documents


class NotCanonicalError(Exception):
    """A document is not byte for byte as it is written, so only the strict reader can judge it."""


class CutOffError(NotCanonicalError):
    """A document begins as it is written, and does not end as any JSON object does."""


def _read_written(data: bytes) -> BackupDocument | None:
    """Read a document that is byte for byte as it is written; None for every other."""
    if (head := _WRITTEN_HEAD.match(data)) is None:
        return None
    starts = range(head.end(), len(data), _CHUNK_BYTES)
    blocks = chain([head[0]], (data[at : at + _CHUNK_BYTES] for at in starts))
    try:
        reader = CanonicalReader(blocks, len(data))
        entries = list(chain.from_iterable(reader.chunks()))
    except NotCanonicalError:
        return None
    return BackupDocument(reader.header, entries, {}, reader.stated_checksum is not None)


class CanonicalReader:
    """Reads a document block by block; the first block must hold the header.

    Raises NotCanonicalError, also for an entry whose text is longer than `entry_bytes_max`.
    `stated_checksum` is known after the last chunk.
    """

    def __init__(self, blocks: Iterator[bytes], entry_bytes_max: int) -> None:
        first = next(blocks, b"")
        if (head := _WRITTEN_HEAD.match(first)) is None:
            raise NotCanonicalError
        self.header = _written_header(head)
        self.stated_checksum: str | None = None
        self._blocks = chain([first[head.end() :]], blocks)
        self._entry_bytes_max = entry_bytes_max

    def chunks(self) -> Iterator[list[BackupEntry]]:
        """Yield the entries; at their end, raise BackupVerificationError for a wrong checksum."""
        checksum = ContentChecksum(self.header)
        for text in self._texts():
            checksum.add(memoryview(text)[1:-1])
            read = _decode(text)
            numbers = [each.version for each in read]
            numbers += [each.expires_at_ms for each in read if each.expires_at_ms]
            if not read or _ENCODER.encode(read) != text or max(numbers) > U64_MAX:
                raise NotCanonicalError
            yield _entries_of(read)
        if self.stated_checksum is not None:
            checksum.require(self.stated_checksum)

    def unchecked_chunks(self) -> Iterator[list[BackupEntry]]:
        """Yield the entries of bytes that `chunks` has accepted before."""
        return (_entries_of(_decode(text)) for text in self._texts())

    def _texts(self) -> Iterator[bytes]:
        """Yield JSON arrays of the next entries."""
        pending = bytearray()
        for block in self._blocks:
            searched = max(len(pending) - len(_BORDER), 0)
            pending += block
            if (border := pending.rfind(_BORDER, searched)) >= 0:
                yield b"[" + pending[: border + 1] + b"]"
                del pending[: border + 2]
            elif len(pending) > self._entry_bytes_max:
                raise NotCanonicalError
        # The shell ends a dump with a newline.
        rest = pending.rstrip(b" \t\r\n")
        tail = _WRITTEN_TAIL.search(rest, max(len(rest) - _TAIL_BYTES_MAX, 0))
        if tail is None:
            raise NotCanonicalError if rest.endswith(b"}") else CutOffError
        if tail.start():
            yield b"[" + rest[: tail.start()] + b"]"
        self.stated_checksum = tail[1].decode() if tail[1] else None


def _written_header(head: re.Match[bytes]) -> BackupHeader:
    header = BackupHeader(
        version=2,
        created_at_ms=int(head[1]),
        source_engine_version=int(head[2]),
        source_sequence=int(head[3]),
        warning=msgspec.UNSET if head[4] is None else head[4].decode(),
        source_revision=msgspec.UNSET if head[5] is None else int(head[5]),
    )
    if max(header.created_at_ms, header.source_sequence) > U64_MAX:
        raise NotCanonicalError
    if header.source_engine_version > U32_MAX or (header.source_revision or 0) > REVISION_MAX:
        raise NotCanonicalError
    return header


def _decode(text: bytes) -> list[_ReadEntry]:
    try:
        return _DECODER.decode(text)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise NotCanonicalError from None


def _entries_of(read: list[_ReadEntry]) -> list[BackupEntry]:
    return [
        BackupEntry(entry.key.encode(), entry.value_base64, entry.expires_at_ms, entry.version)
        if entry.value_base64 is not None and not entry.kind and entry.typed_value_base64 is None
        else _typed_entry(entry)
        for entry in read
    ]


def _typed_entry(read: _ReadEntry) -> BackupEntry:
    value = read.typed_value_base64
    if value is None or not read.kind or read.value_base64 is not None:
        raise NotCanonicalError
    return BackupEntry(read.key.encode(), value, read.expires_at_ms, read.version, read.kind)


# Everything else


def _text(data: bytes) -> str:
    try:
        return as_utf8(data).decode()
    except UnicodeDecodeError as error:
        raise JsonError(f"not UTF-8 at byte {error.start}") from error


def _version(fields: Fields) -> int:
    fields.require_once(("version",))
    return fields.number("version", U32_MAX)


def _header(fields: Fields) -> tuple[BackupHeader, list[JsonValue], str | None]:
    """Read the header, version included, the entries as they are, and the checksum."""
    fields.require_once(_HEADER_NAMES)
    revision = fields.number_or_none("source_revision", REVISION_MAX)
    header = BackupHeader(
        version=_version(fields),
        created_at_ms=fields.number("created_at_ms"),
        source_engine_version=fields.number("source_engine_version", U32_MAX),
        source_sequence=fields.number("source_sequence"),
        warning=fields.text_or_none("warning") or msgspec.UNSET,
        source_revision=msgspec.UNSET if revision is None else revision,
    )
    return header, fields.array("entries"), fields.text_or_none(CHECKSUM_NAME)


def _read_header_to_verify(data: bytes) -> tuple[BackupHeader, list[JsonValue], str | None]:
    try:
        header, values, stated = _header(Fields(parse_json(_text(data)), "the document"))
    except JsonError as error:
        raise BackupVerificationError(str(error)) from error
    if header.version not in _ENTRY_NAMES:
        raise BackupVerificationError(f"unsupported backup version {header.version}")
    return header, values, stated


def _read_entries(
    header: BackupHeader, values: list[JsonValue], stated: str | None
) -> BackupDocument:
    document = BackupDocument(header, [], {}, stated is not None)
    for index, value in enumerate(values):
        what = f"entry {index}"
        try:
            fields = Fields(value, what)
            fields.require_once(_ENTRY_NAMES[header.version])
            document.entries.append(_read_entry(fields, header.version, document, what))
        except JsonError as error:
            raise BackupFormatError(f"{what}: {error}") from error
    if stated is not None:
        if document.bad_values:
            # The more exact error. With a checksum, expired entries have to be intact, too.
            raise BackupFormatError(next(iter(document.bad_values.values())))
        checksum = ContentChecksum(header)
        for chunk in chunks_of(document):
            checksum.add(encode_entries(chunk))
        checksum.require(stated)
    return document


def _read_entry(fields: Fields, version: int, document: BackupDocument, what: str) -> BackupEntry:
    key = fields.text("key").encode()
    expires_at_ms = fields.number_or_none("expires_at_ms")
    if version == 1:
        return BackupEntry(key, fields.text("value").encode(), expires_at_ms, 1)
    # Beside `value_base64`, the other two are unknown fields, which every release ignores.
    is_typed = not fields.has("value_base64") and fields.has("typed_value_base64")
    name = "typed_value_base64" if is_typed else "value_base64"
    value = _decode_base64(fields.text(name))
    if value is None:
        document.bad_values[len(document.entries)] = f"{what}: field `{name}` {_NOT_BASE64}"
    if not is_typed:
        return BackupEntry(key, value or b"", expires_at_ms, fields.number("version"))
    fields.require_once(("kind", name))
    if not (kind := fields.number("kind", KIND_MAX)):
        raise JsonError("field `kind` is out of range")
    return BackupEntry(key, value or b"", expires_at_ms, fields.number("version"), kind)


def _decode_base64(text: str) -> bytes | None:
    """Return the bytes, or None unless these bytes are encoded exactly like this."""
    try:
        value = a2b_base64(text)
    except (Base64Error, ValueError):
        return None
    return value if b2a_base64(value, newline=False).decode() == text else None
