"""The formats of files: how each is recognised, and the entries in it.

Readers raise `FormatError`. Its message may name a key, and never holds a value.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Final, TypeVar

import msgspec

from vaylix_client._base.compressed_files import COMPRESSED_PATTERN
from vaylix_client._transfer.entries import Entry, FormatError, shown_key
from vaylix_client._transfer.env_file import read_env
from vaylix_protocol import hashes
from vaylix_protocol.exports import fields_of
from vaylix_protocol.redis_keys import escaped

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from vaylix_client._transfer.entries import Source


T = TypeVar("T")

_UNREADABLE: Final = {
    rb"(REDIS\d{4}|VALKEY\d{3})[\xf0-\xff]": "is an RDB file of Redis or Valkey; load it with "
    "`valkey-server --port 6390 --dir DIRECTORY --dbfilename FILE`, "
    "and import redis://127.0.0.1:6390",
    rb"\*\d+\r\n\$\d+\r\n": "is an append-only file of Redis or Valkey; "
    "start a server on it, and import its redis:// URL",
    rb"(?s).{16}\xed\xda\x0c\xed": "is a snapshot of etcd; start an etcd on the result of "
    "`etcdutl snapshot restore`, and import the output of `etcdctl get --prefix '' -w json`",
    COMPRESSED_PATTERN
    + rb"|(?s:.){257}ustar[ ]*\0": "is compressed or an archive; unpack it first. "
    "For a snapshot of Consul, restore it and import the output of `consul kv export`",
}
_LINES_REMEDY: Final = "for JSON lines, put each object on one line, as `jq -c` does"
_OBJECT_REMEDY: Final = "use --format json if each field is a key"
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


_EXPECTED: Final[Mapping[type, str]] = {
    _BackupRecord: "expected a Vaylix backup",
    _EtcdPair: "expected the output of `etcdctl get -w json`",
    _ConsulPair: "expected the output of `consul kv export`, as the file is a JSON list",
}


def refusal_of(head: bytes) -> str | None:
    """Return what a file that begins so is, and the way to import it; None if it may be text."""
    return next((why for start, why in _UNREADABLE.items() if re.match(start, head)), None)


def format_of(head: str) -> str | None:
    """Return the format of a text that begins so; None for JSON that must be read whole."""
    text = head.lstrip()
    if not text.startswith(("[", "{")):
        return "env" if text else "jsonl"
    first_field = re.match(r'\{[ \t]*("(?:\w|\\u00[0-9a-fA-F]{2})+")', text)
    if first_field and msgspec.json.decode(first_field[1]) in Line.__struct_fields__:
        return "jsonl"
    return "jsonl" if re.match(r"\{.*\}[ \t\r]*\n\s*\{", text) else None


def read_any_document(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    """Return the entries of a JSON document. Its fields tell its format, in any order."""
    if text.lstrip().startswith("["):
        _require_consul_flags(text)
        return _read_consul(text, prefix, source)
    return DOCUMENT_READERS[_format_of_object(text)](text, prefix, source)


def _require_consul_flags(text: str) -> None:
    """Refuse a list without any `flags`, since a value such as "blue" is valid base64, too."""
    pairs = _decode(text, list[dict[str, msgspec.Raw]], _EXPECTED[_ConsulPair])
    if pairs and not any("flags" in pair for pair in pairs):
        raise FormatError(
            _line_of("{", text),
            "entry 1: Object missing field `flags`, so the values may be base64 or text; "
            "use --format consul for base64, or make JSON lines of text with `jq -c '.[]'`",
        )


def _format_of_object(text: str) -> str:
    fields = _decode(text, dict[str, msgspec.Raw], "expected one JSON object")
    starts = {(name, chr(memoryview(value)[0])) for name, value in fields.items()}
    if ("entries", "[") in starts or fields.keys() >= {"version", "created_at_ms"}:
        return "backup"
    if starts & {("header", "{"), ("kvs", "[")}:
        return "etcd"
    if fields.keys() >= {"backup_version", "sha256"}:
        raise FormatError(1, "this is the sidecar of a dump; import the dump beside it")
    if names := [name for name in fields if name.lower() in {"key", "value"}]:
        why = f"with its field `{names[0]}`, the object may be one entry or several keys"
        entry = 'write an entry on one line, as {"key": "a", "value": "1"}'
        raise FormatError(1, f"{why}; {entry}, or {_OBJECT_REMEDY}")
    return "json"


def read_lines(lines: Iterable[str], prefix: bytes) -> Iterator[Entry]:
    """Yield the entries of JSON lines. Surrogates stand for bytes that could not be decoded."""
    decode = msgspec.json.Decoder(Line).decode
    for number, line in enumerate(lines, start=1):
        # Files that were joined have a byte order mark each.
        if not (text := line.lstrip("\ufeff").strip()):
            continue
        try:
            record = decode(text)
        except UnicodeError:
            raise FormatError(number, "the text is not valid UTF-8; save it as UTF-8") from None
        except (msgspec.DecodeError, RecursionError) as error:
            expected = 'each line must be one object, such as {"key": "a", "value": "1"}'
            if number == 1:
                expected += f"; {_OBJECT_REMEDY}"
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
    backup = _decode(text, _Backup, _EXPECTED[_BackupRecord])
    if backup.version not in {1, 2}:
        raise FormatError(1, f"the backup has version {backup.version}; use a newer client")
    if backup.warning:
        source.warnings.append(f"the backup says: {backup.warning}")
    checksum = sha256(backup.checksum_text())
    for line, record in _decode_each(text, backup.entries, _BackupRecord):
        entry = _entry_of(record, prefix, line)
        checksum.update(record.checksum_text(entry))
        yield entry
    if backup.content_sha256 not in (None, checksum.hexdigest()):
        source.damage = (
            f"{source.name} does not match its checksum, so keys or values may be wrong; unless "
            "you have edited the dump, import another copy with --on-conflict replace"
        )


def _read_object(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    fields = _decode(text, dict[str, msgspec.Raw], "expected one JSON object")
    if not fields:
        source.warnings.append(f"{source.name} has no keys; check the command that wrote it")
    for name, raw in fields.items():
        key, value = name.encode(), bytes(raw)
        if value.startswith((b"{", b"[", b"null")):
            why = f"the value of {shown_key(key)} is an object, a list or null"
            remedy = "flatten the file, or store JSON texts with `jq 'map_values(tostring)'`"
            raise FormatError(_line_of(f'"{name}"', text), f"{why}; {remedy}")
        if value.startswith(b'"'):
            value = msgspec.json.decode(value, type=str).encode()
        yield Entry(prefix + key, value)


def _line_of(part: str, text: str) -> int:
    return text.count("\n", 0, max(0, text.find(part))) + 1


def _read_etcd(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    found = _decode(text, _EtcdRange, _EXPECTED[_EtcdPair])
    if found.more or found.count > len(found.kvs):
        why = f"the file has {len(found.kvs)} of {found.count} keys"
        raise FormatError(1, f"{why}; run etcdctl without --limit and --count-only")
    has_values = False
    for line, pair in _decode_each(text, found.kvs, _EtcdPair):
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
    pairs = _decode(text, list[msgspec.Raw], _EXPECTED[_ConsulPair])
    for line, pair in _decode_each(text, pairs, _ConsulPair):
        if not 0 <= pair.flags < 2**64:
            raise FormatError(line, "`flags` must be from 0 to 2^64 - 1")
        if pair.key.endswith("/") and not pair.value:
            source.remarks["folders, stored as keys with an empty value"] += 1
        yield Entry(prefix + pair.key.encode(), pair.value or b"", 0, line, flags=pair.flags)


def _decode(text: str, kind: type[T], expected: str) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        offset = re.search(r"\(byte (\d+)\)", str(error))
        end = int(offset[1]) if offset else -1 if "truncated" in str(error) else 0
        line = text.encode().count(b"\n", 0, end) + 1
        has_several = "trailing characters" in str(error)
        remedy = _LINES_REMEDY if has_several else "--format names another format"
        raise FormatError(line, f"{error}; {expected}; {remedy}") from None


def _decode_each(text: str, parts: list[msgspec.Raw], kind: type[T]) -> Iterator[tuple[int, T]]:
    """Yield each part of a document, with the line on which it begins."""
    data, line, end = text.encode(), 1, 0
    decode = msgspec.json.Decoder(kind).decode
    for number, part in enumerate(parts, start=1):
        start = data.index(part, end)
        line += data.count(b"\n", end, start)
        end = start + len(part)
        try:
            record = decode(part)
        except msgspec.DecodeError as error:
            raise FormatError(line, f"entry {number}: {error}; {_EXPECTED[kind]}") from None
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
