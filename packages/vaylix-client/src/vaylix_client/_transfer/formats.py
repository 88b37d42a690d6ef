"""The formats of files, and the entries in them.

Readers raise `FormatError`. Its message may name a key, and never holds a value.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Final, TypeVar

import msgspec

from vaylix_client._transfer.entries import Entry, FormatError, Source, shown_key
from vaylix_client._transfer.env_file import read_env
from vaylix_client._transfer.lookalikes import (
    CHECK_THE_WRITER,
    ERROR_REPLY,
    error_reply_warning,
    is_error_reply,
)
from vaylix_protocol import hashes
from vaylix_protocol.exports import fields_of
from vaylix_protocol.redis_keys import escaped

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping


T = TypeVar("T")

DESCRIPTIONS: Final = {
    "jsonl": "JSON lines",
    "backup": "a dump of Vaylix",
    "etcd": "an export of etcd",
    "consul": "an export of Consul",
    "env": "a .env file",
    "json": "a JSON object with a key for each field",
}
EXPECTED_CONSUL: Final = "expected the output of `consul kv export`, as the file is a JSON list"
_EXPECTED_BACKUP: Final = "expected a Vaylix backup"
_EXPECTED_ETCD: Final = "expected the output of `etcdctl get -w json`"
NESTED_REMEDY: Final = "flatten the file, or store JSON texts with `jq 'map_values(tostring)'`"
_LINES_REMEDY: Final = "for JSON lines, put each object on one line, as `jq -c` does"
OBJECT_REMEDY: Final = "use --format json if each field is a key"
# As milliseconds these times are in 1970, so every such key would be left out as expired.
_UNIX_SECONDS: Final = range(10**9, 10**10)


class _Record(msgspec.Struct, gc=False):
    key: str
    value: str | None = None
    value_base64: bytes | None = None
    expires_at_ms: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)] | None = None

    def content(self) -> tuple[bytes, int]:
        """Return the value and its kind. Raise ValueError."""
        value = self.value_base64 if self.value is None else self.value.encode()
        if value is None or (self.value is not None and self.value_base64 is not None):
            raise ValueError("an entry needs either `value` or `value_base64`")
        return value, 0


class Line(_Record, forbid_unknown_fields=True):
    """A line of an export. Unknown fields are refused: a misspelt expiry must not be lost."""

    hash: dict[str, str] | None = None
    hash_base64: dict[bytes, bytes] | None = None

    def content(self) -> tuple[bytes, int]:
        if self.hash is None and self.hash_base64 is None:
            return _Record.content(self)
        given = (self.value, self.value_base64, self.hash, self.hash_base64)
        if sum(each is not None for each in given) > 1:
            raise ValueError("a hash needs either `hash` or `hash_base64`, and no value")
        fields = {name.encode(): text.encode() for name, text in (self.hash or {}).items()}
        return hashes.encode_hash(self.hash_base64 or fields), hashes.KIND


class _BackupRecord(_Record):
    # Beside a string it is an unknown field, which may hold anything.
    kind: object = None
    typed_value_base64: bytes | None = None
    version: msgspec.Raw = msgspec.Raw(b"1")

    def content(self) -> tuple[bytes, int]:
        value, kind = self.typed_value_base64, self.kind
        if value is None or self.value_base64 is not None or not isinstance(kind, int):
            return _Record.content(self)
        fields_of(value, kind)
        return value, kind

    def checksum_text(self, entry: Entry) -> bytes:
        """Return the record of an entry as `ContentChecksum` of vaylix-storage hashes it."""
        typed = {"kind": entry.kind, "typed_value_base64": entry.value}
        value = typed if entry.kind else {"value_base64": entry.value}
        end = {"expires_at_ms": self.expires_at_ms, "version": self.version}
        return msgspec.json.encode({"key": self.key, **value, **end}) + b","


class _Backup(msgspec.Struct):
    version: int
    entries: list[msgspec.Raw]
    warning: str = ""
    # Only the checksum needs these, so they may hold anything.
    created_at_ms: object = None
    source_engine_version: object = None
    source_sequence: object = None
    content_sha256: object = None

    def checksum_text(self) -> bytes:
        """Return the header as `ContentChecksum` of vaylix-storage hashes it."""
        names = ["version", "created_at_ms", "source_engine_version", "source_sequence"]
        if self.warning:
            names.append("warning")
        return msgspec.json.encode({name: getattr(self, name) for name in names}) + b","


class _EtcdRange(msgspec.Struct):
    header: msgspec.Raw
    kvs: list[msgspec.Raw] = []
    more: bool = False
    count: int = 0


class _EtcdPair(msgspec.Struct, gc=False):
    key: bytes
    value: bytes = b""
    lease: int = 0


class _ConsulPair(msgspec.Struct, gc=False):
    key: str
    value: bytes | None
    flags: int = 0


# The fields that an import reads, and those of revisions, which never carry over.
ETCD_FIELDS: Final = frozenset(_EtcdRange.__struct_fields__)
_BACKUP_FIELDS: Final = {*_Backup.__struct_fields__, "source_revision"}
_ENTRY_FIELDS: Final[Mapping[type, Container[str]]] = {
    _BackupRecord: {*_BackupRecord.__struct_fields__},
    _EtcdPair: {*_EtcdPair.__struct_fields__, "create_revision", "mod_revision", "version"},
    _ConsulPair: {*_ConsulPair.__struct_fields__},
}


def read_lines(lines: Iterable[str], prefix: bytes) -> Iterator[Entry]:
    """Yield the entries of JSON lines. Surrogates stand for bytes that could not be decoded."""
    decode_line = msgspec.json.Decoder(Line).decode
    for number, line in enumerate(lines, start=1):
        # Files that were joined have a byte order mark each.
        if not (text := line.lstrip("\ufeff").strip()):
            continue
        try:
            record = decode_line(text)
        except UnicodeError:
            raise FormatError(number, "the text is not valid UTF-8; save it as UTF-8") from None
        except (msgspec.DecodeError, RecursionError) as error:
            expected = 'each line must be one object, such as {"key": "a", "value": "1"}'
            if number == 1:
                expected += f"; {OBJECT_REMEDY}"
            raise FormatError(number, f"{error}; {expected}") from None
        if (
            record.value is not None
            and record.value_base64 is None
            and record.hash is None
            and record.hash_base64 is None
            and record.expires_at_ms is None
        ):
            # The usual line needs none of the checks of `_entry_of`.
            yield Entry(prefix + record.key.encode(), record.value.encode(), 0, number)
        else:
            yield _entry_of(record, prefix, number)


def _entry_of(record: _Record, prefix: bytes, line: int) -> Entry:
    try:
        value, kind = record.content()
    except ValueError as error:
        raise FormatError(line, str(error)) from None
    expires_at_ms = record.expires_at_ms or 0
    if expires_at_ms in _UNIX_SECONDS:
        raise FormatError(line, f"`expires_at_ms` {expires_at_ms} is in seconds; multiply by 1000")
    return Entry(prefix + record.key.encode(), value, expires_at_ms, line, kind=kind)


def _read_backup(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    backup = decode(text, _Backup, _EXPECTED_BACKUP)
    source.ignored.find_unknown(fields_in(text), _BACKUP_FIELDS)
    if backup.version not in {1, 2}:
        raise FormatError(1, f"the backup has version {backup.version}; use a newer client")
    if backup.warning:
        source.warnings.append(f"the backup says: {backup.warning}")
        source.cautions.append(f"{backup.warning}; prefer a dump that was taken on the leader")
    checksum = sha256(backup.checksum_text())
    for line, record in _decode_each(text, backup.entries, _BackupRecord, _EXPECTED_BACKUP, source):
        entry = _entry_of(record, prefix, line)
        for name in ["value"] if entry.kind else ["kind", "typed_value_base64"]:
            if getattr(record, name):
                source.ignored.add(name)
        checksum.update(record.checksum_text(entry))
        yield entry
    if backup.content_sha256 not in (None, checksum.hexdigest()):
        source.cautions.append(
            f"{source.name} does not match its checksum, so keys or values may be wrong; unless "
            "you have edited the dump, import another copy with --on-conflict replace"
        )


def _read_object(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    fields = fields_in(text)
    if not fields:
        source.warnings.append(f"{source.name} has no keys; {CHECK_THE_WRITER}")
    if is_reply := is_error_reply(fields):
        source.cautions.append(error_reply_warning(source.name, fields))
    for name, raw in fields.items():
        key, value = name.encode(), bytes(raw)
        if value.startswith((b"{", b"[", b"null")):
            why = f"the value of {shown_key(key)} is an object, a list or null"
            remedy = f"the file {ERROR_REPLY}, so {CHECK_THE_WRITER}" if is_reply else NESTED_REMEDY
            raise FormatError(line_of(f'"{name}"', text), f"{why}; {remedy}")
        if value.startswith(b'"'):
            value = msgspec.json.decode(value, type=str).encode()
        yield Entry(prefix + key, value)


def line_of(part: str, text: str) -> int:
    """Return the line on which a part first appears; 1 if it does not."""
    return text.count("\n", 0, max(0, text.find(part))) + 1


def _read_etcd(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    found = decode(text, _EtcdRange, _EXPECTED_ETCD)
    source.ignored.find_unknown(fields_in(text), ETCD_FIELDS)
    if found.more or found.count > len(found.kvs):
        why = f"the file has {len(found.kvs)} of {found.count} keys"
        raise FormatError(1, f"{why}; run etcdctl without --limit and --count-only")
    has_values = False
    for line, pair in _decode_each(text, found.kvs, _EtcdPair, _EXPECTED_ETCD, source):
        key = pair.key
        if key.decode(errors="ignore").encode() != key:
            key = escaped(key)
            source.remarks["keys that are not UTF-8, stored with escapes such as ␛ff"] += 1
        if pair.lease:
            source.remarks["keys with a lease, which do not expire here"] += 1
        has_values = has_values or bool(pair.value)
        yield Entry(prefix + key, pair.value, 0, line)
    if found.kvs and not has_values:
        source.warnings.append("all values are empty, as after `etcdctl get --keys-only`")


def _read_consul(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    pairs = decode(text, list[msgspec.Raw], EXPECTED_CONSUL)
    for line, pair in _decode_each(text, pairs, _ConsulPair, EXPECTED_CONSUL, source):
        if not 0 <= pair.flags < 2**64:
            raise FormatError(line, "`flags` must be from 0 to 2^64 - 1")
        if pair.key.endswith("/") and not pair.value:
            source.remarks["folders, stored as keys with an empty value"] += 1
        yield Entry(prefix + pair.key.encode(), pair.value or b"", 0, line, flags=pair.flags)


def check_entries(text: str, parts: list[msgspec.Raw], format_name: str) -> None:
    """Raise `FormatError` if a part of a text is no entry of a dump, of etcd or of Consul."""
    kinds: dict[str, tuple[type[object], str]] = {
        "backup": (_BackupRecord, _EXPECTED_BACKUP),
        "etcd": (_EtcdPair, _EXPECTED_ETCD),
        "consul": (_ConsulPair, EXPECTED_CONSUL),
    }
    kind, expected = kinds[format_name]
    for line, record in _decode_each(text, parts, kind, expected, Source(name="")):
        if isinstance(record, _Record):
            _entry_of(record, b"", line)


def fields_in(text: str) -> dict[str, msgspec.Raw]:
    """Return the fields of a JSON object, undecoded."""
    return decode(text, dict[str, msgspec.Raw], "expected one JSON object")


def decode(text: str, kind: type[T], expected: str) -> T:
    """Return a JSON text as this type; `expected` is a part of the error."""
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise syntax_error(text, error, expected) from None


def syntax_error(text: str, error: Exception, expected: str) -> FormatError:
    """Return an error of msgspec with its line and a remedy."""
    end = offset_of(error) or (-1 if "truncated" in str(error) else 0)
    line = text.encode().count(b"\n", 0, end) + 1
    has_several = "trailing characters" in str(error)
    remedy = _LINES_REMEDY if has_several else "--format names another format"
    return FormatError(line, f"{error}; {expected}; {remedy}")


def offset_of(error: Exception) -> int | None:
    """Return the byte at which msgspec has found invalid syntax; None for other errors."""
    offset = re.search(r"\(byte (\d+)\)", str(error))
    return int(offset[1]) if offset else None


def _decode_each(
    text: str, parts: list[msgspec.Raw], kind: type[T], expected: str, source: Source
) -> Iterator[tuple[int, T]]:
    """Yield each part of a document, with the line on which it begins."""
    data, line, end = text.encode(), 1, 0
    decode_record = msgspec.json.Decoder(kind).decode
    decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
    for number, part in enumerate(parts, start=1):
        start = data.index(part, end)
        line += data.count(b"\n", end, start)
        end = start + len(part)
        try:
            record = decode_record(part)
        except msgspec.DecodeError as error:
            raise FormatError(line, f"entry {number}: {error}; {expected}") from None
        source.ignored.find_unknown(decode_fields(part), _ENTRY_FIELDS[kind])
        yield line, record
        line += data.count(b"\n", start, end)


# These formats are read into memory as a whole.
DOCUMENT_READERS: Final[Mapping[str, Callable[[str, bytes, Source], Iterator[Entry]]]] = {
    "backup": _read_backup,
    "etcd": _read_etcd,
    "consul": _read_consul,
    "env": read_env,
    "json": _read_object,
}
