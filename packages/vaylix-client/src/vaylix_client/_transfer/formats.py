"""The formats of files: how each is recognised, and the entries in it.

Readers raise `FormatError`. Its message may name a key, and never holds a value.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Final, TypeVar

import msgspec

from vaylix_client._transfer.entries import Entry, FormatError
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
    rb"\x1f\x8b|\x28\xb5\x2f\xfd|\xfd7zXZ|PK\x03\x04": "is compressed; unpack it first. "
    "For a snapshot of Consul, restore it and import the output of `consul kv export`",
}
_FIRST_FIELDS: Final = {
    **dict.fromkeys(("version", "created_at_ms", "entries"), "backup"),
    **dict.fromkeys(("header", "kvs", "count"), "etcd"),
}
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

    def content(self) -> tuple[bytes, int]:
        value, kind = self.typed_value_base64, self.kind
        if value is None or self.value_base64 is not None or not isinstance(kind, int):
            return _Record.content(self)
        fields_of(value, kind)
        return value, kind


class _Backup(msgspec.Struct):
    version: int
    entries: list[msgspec.Raw]
    warning: str = ""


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
    # Required, so that another list of keys and values is not decoded as base64.
    flags: int
    value: bytes | None


_EXPECTED: Final[Mapping[type, str]] = {
    _BackupRecord: "expected a Vaylix backup",
    _EtcdPair: "expected the output of `etcdctl get -w json`",
    _ConsulPair: "expected the output of `consul kv export`, as the file is a JSON list",
}


def refusal_of(head: bytes) -> str | None:
    """Return what a file that begins so is, and the way to import it; None if it may be text."""
    return next((why for start, why in _UNREADABLE.items() if re.match(start, head)), None)


def format_of(head: str) -> str:
    """Return the format of a text that begins so."""
    start = re.match(r'\s*(?:(\[)|\{\s*"?(\w*))', head)
    if start is None:
        return "env" if head.strip() else "jsonl"
    return "consul" if start[1] else _FIRST_FIELDS.get(start[2], "jsonl")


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
            raise FormatError(number, f"{error}; {expected}") from None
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
    for line, record in _decode_each(text, backup.entries, _BackupRecord):
        yield _entry_of(record, prefix, line)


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
        raise FormatError(line, f"{error}; {expected}; --format names another format") from None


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
}
