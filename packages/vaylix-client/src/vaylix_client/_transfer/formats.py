"""The JSON formats of files, and the entries in them.

Readers raise `FormatError`. Its message may name a key, and never holds a value.
"""

from __future__ import annotations

import re
from contextlib import suppress
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from vaylix_client._base.named_files import without_marks
from vaylix_client._transfer.entries import FORMATS, LEASED, Entry, FormatError, Source, shown_key
from vaylix_protocol import hashes
from vaylix_protocol.exports import fields_of
from vaylix_protocol.redis_keys import escaped

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator


ANY_EXPORT: Final = "export"
"""In place of a format: one of the documents whose fields say what they are."""
_EXPECTED: Final = {**FORMATS, ANY_EXPORT: "a dump of Vaylix, or an export of etcd or Consul"}
_EXPECTED_LINE: Final = (
    'each line must be one object such as {"key": "a", "value": "1"}, as `jq -c` prints it'
)
CHECK_THE_WRITER: Final = "check the command that wrote it"
_NO_TEXT: Final = re.compile("[\0\ud800-\udfff]")
# Unix seconds and lifetimes are in 1970, so every such key would be left out as expired.
_TIMES_OF_1970: Final = range(1, 10**10)


class _Record(msgspec.Struct, gc=False, forbid_unknown_fields=True):
    """Unknown fields are refused: a misspelt expiry must not be lost."""

    key: str
    value: str | None = None
    value_base64: bytes | None = None
    expires_at_ms: Annotated[int, msgspec.Meta(ge=1)] | None = None

    def content(self) -> tuple[bytes, int]:
        """Return the value and its kind. Raise ValueError."""
        value = self.value_base64 if self.value is None else self.value.encode()
        if value is None or (self.value is not None and self.value_base64 is not None):
            raise ValueError("an entry needs either `value` or `value_base64`")
        return value, 0


class _Line(_Record):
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
    kind: int = 0
    typed_value_base64: bytes | None = None
    version: int = 1

    def content(self) -> tuple[bytes, int]:
        if self.typed_value_base64 is None:
            return _Record.content(self)
        if self.value is not None or self.value_base64 is not None:
            raise ValueError("an entry with `typed_value_base64` has no other value")
        fields_of(self.typed_value_base64, self.kind)
        return self.typed_value_base64, self.kind

    def checksum_text(self, entry: Entry) -> bytes:
        """Return the record of an entry as `ContentChecksum` of vaylix-storage hashes it."""
        typed = {"kind": entry.kind, "typed_value_base64": entry.value}
        value = typed if entry.kind else {"value_base64": entry.value}
        end = {"expires_at_ms": self.expires_at_ms, "version": self.version}
        return msgspec.json.encode({"key": self.key, **value, **end}) + b","


class _EtcdHeader(msgspec.Struct):
    revision: int | str


class _EtcdPair(msgspec.Struct, gc=False, forbid_unknown_fields=True):
    key: bytes
    value: bytes = b""
    lease: int = 0
    # Revisions do not carry over.
    create_revision: object = None
    mod_revision: object = None
    version: object = None


class _ConsulPair(msgspec.Struct, gc=False, forbid_unknown_fields=True):
    key: str
    value: bytes | None
    flags: Annotated[int, msgspec.Meta(ge=0)] | None = None
    # An export covers only one of each, so its keys cannot collide.
    namespace: str = ""
    partition: str = ""


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    """A dump, which has `entries`, or an export of etcd, which has a `header`."""

    entries: list[_BackupRecord] | None = None
    version: int = 0
    warning: str = ""
    # Only the checksum needs these, so they may hold anything.
    created_at_ms: object = None
    source_engine_version: object = None
    source_sequence: object = None
    source_revision: object = None
    content_sha256: object = None

    header: _EtcdHeader | None = None
    kvs: list[_EtcdPair] = []
    more: bool = False
    count: int = 0

    def checksum_text(self) -> bytes:
        """Return the header of a dump as `ContentChecksum` of vaylix-storage hashes it."""
        names = ["version", "created_at_ms", "source_engine_version", "source_sequence"]
        if self.warning:
            names.append("warning")
        return msgspec.json.encode({name: getattr(self, name) for name in names}) + b","


def check_text(text: str, first_line: int) -> None:
    """Refuse NUL, and the surrogates that stand for bytes that could not be decoded."""
    if found := _NO_TEXT.search(text):
        what = "contains NUL characters" if found[0] == "\0" else "is not valid UTF-8"
        remedy = "save it as UTF-8, or unpack it if it is compressed"
        raise FormatError(
            first_line + text.count("\n", 0, found.start()), f"the text {what}; {remedy}"
        )


def read_lines(lines: Iterable[str], prefix: bytes) -> Iterator[Entry]:
    """Yield the entries of JSON lines."""
    decode_line = msgspec.json.Decoder(_Line).decode
    for number, line in enumerate(lines, start=1):
        if not (text := without_marks(line).strip()):
            continue
        try:
            record = decode_line(text)
        except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
            if number > 1 and not line.endswith("\n") and "truncated" in str(error):
                raise FormatError(number, f"the line is incomplete; {CHECK_THE_WRITER}") from None
            check_text(line, number)
            # A line that has a field of JSON lines with a wrong type is in no other format.
            others = FORMATS if number == 1 and "`$." not in str(error) else ()
            raise FormatError(number, f"{error}; {_EXPECTED_LINE}", others) from None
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
    expires_at_ms = record.expires_at_ms or 0
    try:
        value, kind = record.content()
    except ValueError as error:
        raise FormatError(line, f"key {shown_key(record.key.encode())}: {error}") from None
    if expires_at_ms in _TIMES_OF_1970:
        why = f"`expires_at_ms` {expires_at_ms} is in seconds, or a lifetime"
        raise FormatError(line, f"{why}; give the Unix time of the expiry in milliseconds")
    # A dump of 0.9 can hold a later time than a request can.
    expires_at_ms = min(expires_at_ms, 2**63 - 1)
    return Entry(prefix + record.key.encode(), value, expires_at_ms, line, kind=kind)


def read_object(text: str, prefix: bytes) -> Iterator[Entry]:
    """Yield an entry for each field of a JSON object."""
    for name, raw in _decode(text, dict[str, msgspec.Raw], "json").items():
        key, value = name.encode(), bytes(raw)
        if value.startswith((b"{", b"[", b"null")):
            raise FormatError(
                0,
                f"the value of {shown_key(key)} is an object, a list or null; "
                "flatten the file, or store JSON texts with `jq 'map_values(tostring)'`",
            )
        if value.startswith(b'"'):
            value = msgspec.json.decode(value, type=str).encode()
        yield Entry(prefix + key, value)


def read_export(text: str, format_name: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    """Return the entries of a dump, of an export of etcd or Consul, or of `ANY_EXPORT`."""
    found: _Document | list[_ConsulPair] = _decode(text, _Document | list[_ConsulPair], format_name)
    if isinstance(found, list):
        # A value such as "blue" is valid base64, too, and only `flags` show that Consul wrote it.
        if format_name == ANY_EXPORT and found and all(each.flags is None for each in found):
            why = "no entry has `flags`, so the values may be base64 or text"
            raise FormatError(0, f"{why}; for text, make JSON lines with `jq -c '.[]'`", ["consul"])
        if format_name in {"consul", ANY_EXPORT}:
            return _read_consul(found, prefix, source)
    elif found.header is None:
        if found.entries is not None and not found.kvs and format_name in {"backup", ANY_EXPORT}:
            return _read_backup(found, prefix, source)
    elif found.entries is None and format_name in {"etcd", ANY_EXPORT}:
        return _read_etcd(found, prefix, source)
    raise FormatError(0, f"expected {_EXPECTED[format_name]}", _plain_format(text))


def _read_backup(backup: _Document, prefix: bytes, source: Source) -> Iterator[Entry]:
    if backup.version not in {1, 2}:
        raise FormatError(0, f"the dump has version {backup.version}; this client reads 1 and 2")
    if backup.warning:
        source.warnings.append(f"the backup says: {backup.warning}")
    checksum = sha256(backup.checksum_text())
    for record in backup.entries or ():
        entry = _entry_of(record, prefix, 0)
        checksum.update(record.checksum_text(entry))
        yield entry
    if backup.content_sha256 not in (None, checksum.hexdigest()):
        raise FormatError(
            0,
            "the dump does not match its checksum; import another copy, or, if you have edited "
            "the dump or accept wrong values, remove its field `content_sha256`",
        )


def _read_etcd(found: _Document, prefix: bytes, source: Source) -> Iterator[Entry]:
    if found.more or found.count > len(found.kvs):
        why = f"the file has {len(found.kvs)} of {found.count} keys"
        raise FormatError(0, f"{why}; run etcdctl without --limit and --count-only")
    if found.kvs and not any(pair.value for pair in found.kvs):
        raise FormatError(
            0,
            "all values are empty; run etcdctl without --keys-only, or, if they are empty in etcd, "
            """make JSON lines with `jq -c '.kvs[] | {key: (.key | @base64d), value: ""}'`""",
        )
    for pair in found.kvs:
        if pair.lease:
            source.omissions[LEASED] += 1
            continue
        key = pair.key
        if key.decode(errors="ignore").encode() != key:
            key = escaped(key)
            source.remarks["keys that are not UTF-8, stored with escapes such as ␛ff"] += 1
        yield Entry(prefix + key, pair.value)


def _read_consul(pairs: list[_ConsulPair], prefix: bytes, source: Source) -> Iterator[Entry]:
    for pair in pairs:
        key, flags = pair.key.encode(), pair.flags or 0
        if flags >= 2**64:
            raise FormatError(0, f"key {shown_key(key)}: `flags` must be below 2^64")
        if pair.key.endswith("/") and not pair.value:
            source.remarks["folders, stored as keys with an empty value"] += 1
        yield Entry(prefix + key, pair.value or b"", flags=flags)


def _decode(text: str, kind: Any, format_name: str) -> Any:  # noqa: ANN401 - a union is no `type`
    try:
        return msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        offset = re.search(r"\(byte (\d+)\)$", str(error))
        line = text.encode().count(b"\n", 0, int(offset[1])) + 1 if offset else 0
        is_foreign = format_name == ANY_EXPORT and isinstance(error, msgspec.ValidationError)
        others = _plain_format(text) if is_foreign else ()
        raise FormatError(line, f"{error}; expected {_EXPECTED[format_name]}", others) from None


def _plain_format(text: str) -> Collection[str]:
    """Return the format that reads a `.json` which is no export, or else all formats."""
    with suppress(FormatError):
        if list(read_lines([text.lstrip().partition("\n")[0]], b"")):
            return ["jsonl"]
    with suppress(FormatError):
        if list(read_object(text, b"")):
            return ["json"]
    return FORMATS
