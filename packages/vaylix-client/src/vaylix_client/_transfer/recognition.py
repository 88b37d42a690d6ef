"""Detects the format of a file from its content, and refuses what has none. Pure.

The *head* of a file is its first block. What the head shows is refused before the rest is read.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_client._base.compressed_files import COMPRESSED_PATTERN
from vaylix_client._transfer import formats
from vaylix_client._transfer.entries import FormatError, shown_key

if TYPE_CHECKING:
    from collections.abc import Iterator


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
_ANY_JSON: Final = msgspec.json.Decoder(msgspec.Raw)
_VALUES: Final = json.JSONDecoder()
# Without separators and in lower case: etcdctl writes `cluster_id`, gRPC tools write `clusterId`.
_ETCD_HEADER: Final = frozenset({"clusterid", "memberid", "revision", "raftterm"})
_FIELD_NAME: Final = re.compile(r'\s*+[{,]\s*+"((?:[^"\\]|\\.)*+)"\s*+:\s*+')
_SEPARATOR: Final = re.compile(r"\s*+[\[,]\s*+(?=[^\]])")
_LISTS: Final = {"entries": "backup", "kvs": "etcd"}
# The end of a head can cut a token, such as a number or a pair of escapes, and so make it invalid.
_TOKEN_BYTES_MAX: Final = 16


def refusal_of(head: bytes) -> str | None:
    """Return what a file that begins so is, and the way to import it; None if it may be text."""
    return next((why for start, why in _UNREADABLE.items() if re.match(start, head)), None)


def format_of(head: str) -> str | None:
    """Return the format of a text that begins so; None for JSON that must be read whole."""
    text = head.lstrip()
    if not text.startswith(("[", "{")):
        return "env" if text else "jsonl"
    first_field = re.match(r'\{[ \t]*("(?:\w|\\u00[0-9a-fA-F]{2})+")', text)
    if first_field and msgspec.json.decode(first_field[1]) in formats.Line.__struct_fields__:
        return "jsonl"
    return "jsonl" if re.match(r"\{.*\}[ \t\r]*\n\s*\{", text) else None


def check_head(head: str, format_name: str | None) -> None:
    """Raise `FormatError` if no document that begins so can be imported.

    `format_name` is that of a JSON document, or None for any of them.
    """
    data = head.encode()
    try:
        _ANY_JSON.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        offset = formats.offset_of(error)
        if offset is not None and offset < len(data) - _TOKEN_BYTES_MAX:
            raise formats.syntax_error(head, error, "expected JSON") from None
    if head.lstrip().startswith("["):
        _check_list(head, format_name)
    else:
        _check_fields(head, format_name)


def _check_list(head: str, format_name: str | None) -> None:
    entries = _entries_from(head, 0)
    try:
        formats.check_entries(head, entries, "consul")
    except FormatError:
        if format_name is None:
            # A list without `flags` has a better remedy. Only the whole can prove that it has none.
            format_of_document(f"[{b','.join(entries).decode()}]")
        raise


def _check_fields(head: str, format_name: str | None) -> None:
    """Refuse invalid entries of a dump or of etcd, or the nested values of any other object.

    A dump and an export of etcd may begin with further fields of any value. So a nested value is
    refused only if the user has named another format.
    """
    may_nest = format_name in {None, *_LISTS.values()}
    for field in _fields_of(head):
        owner = _LISTS.get(field[1])
        if owner and format_name in {None, owner} and head.startswith("[", field.end()):
            formats.check_entries(head, _entries_from(head, field.end()), owner)
        if not may_nest and head.startswith(("[", "{", "null"), field.end()):
            why = f"the value of {shown_key(field[1].encode())} is an object, a list or null"
            line = head.count("\n", 0, field.end()) + 1
            raise FormatError(line, f"{why}; {formats.NESTED_REMEDY}")


def _fields_of(head: str) -> Iterator[re.Match[str]]:
    """Yield the names in an object, up to that of the value within which the head ends."""
    end: int | None = 0
    while end is not None and (field := _FIELD_NAME.match(head, end)):
        yield field
        end = _end_of_value(head, field.end())


def _entries_from(head: str, start: int) -> list[msgspec.Raw]:
    """Return the complete entries of the list that begins at `start`."""
    entries = []
    while (gap := _SEPARATOR.match(head, start)) and (end := _end_of_value(head, gap.end())):
        entries.append(msgspec.Raw(head[gap.end() : end].encode()))
        start = end
    return entries


def _end_of_value(head: str, start: int) -> int | None:
    try:
        return _VALUES.raw_decode(head, start)[1]
    except (ValueError, RecursionError):
        return None


def format_of_document(text: str) -> str:
    """Return the format of a JSON document, which its fields indicate in any order."""
    if not text.lstrip().startswith("["):
        return _format_of_object(text)
    # Without any `flags` the list is ambiguous, since a value such as "blue" is valid base64, too.
    pairs = formats.decode(text, list[dict[str, msgspec.Raw]], formats.EXPECTED_CONSUL)
    if pairs and not any("flags" in pair for pair in pairs):
        raise FormatError(
            formats.line_of("{", text),
            "entry 1: Object missing field `flags`, so the values may be base64 or text; "
            "use --format consul for base64, or make JSON lines of text with `jq -c '.[]'`",
        )
    return "consul"


def _format_of_object(text: str) -> str:
    fields = formats.fields_in(text)
    lists = {name for name, value in fields.items() if memoryview(value)[0] == ord("[")}
    if "entries" in lists or fields.keys() >= {"version", "created_at_ms"}:
        return "backup"
    if "kvs" in lists or _is_empty_etcd_export(fields):
        return "etcd"
    if fields.keys() >= {"backup_version", "sha256"}:
        raise FormatError(1, "this is the sidecar of a dump; import the dump beside it")
    if names := [name for name in fields if name.lower() in {"key", "value"}]:
        why = f"with its field `{names[0]}`, the object may be one entry or several keys"
        entry = 'write an entry on one line, as {"key": "a", "value": "1"}'
        raise FormatError(1, f"{why}; {entry}, or {formats.OBJECT_REMEDY}")
    return "json"


def _is_empty_etcd_export(fields: dict[str, msgspec.Raw]) -> bool:
    """Whether the field `header` is that of etcd, which omits `kvs` if no key matches."""
    with suppress(KeyError, msgspec.DecodeError):
        names = msgspec.json.decode(fields["header"], type=dict[str, msgspec.Raw])
        header = {re.sub(r"[-_]", "", name).lower() for name in names}
        if fields.keys() <= formats.ETCD_FIELDS:
            return not header or not header.isdisjoint(_ETCD_HEADER)
        # Another field may be a key that the user wants to import, so more evidence is needed.
        return header >= {"clusterid", "memberid"}
    return False
