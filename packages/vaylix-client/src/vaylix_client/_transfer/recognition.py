"""Tells the format of a file from its content, and refuses what has none. Pure.

The *head* of a file is its first block. What the head shows is refused before the rest is read.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Final

import msgspec

from vaylix_client._base.compressed_files import COMPRESSED_PATTERN
from vaylix_client._transfer import formats
from vaylix_client._transfer.entries import FormatError, shown_key
from vaylix_client._transfer.env_file import check_env_head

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
_ETCD_HEADER: Final = frozenset({"cluster_id", "member_id", "revision", "raft_term"})
_FIELD_NAME: Final = re.compile(r'\s*+[{,]\s*+"((?:[^"\\]|\\.)*+)"\s*+:\s*+')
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

    `format_name` is None for JSON of any format.
    """
    if format_name == "env":
        check_env_head(head)
        return
    data = head.encode()
    try:
        _ANY_JSON.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        offset = formats.offset_of(error)
        if offset is not None and offset < len(data) - _TOKEN_BYTES_MAX:
            raise formats.syntax_error(head, error, "expected JSON") from None
    if head.lstrip().startswith("["):
        _check_first_entry(head)
    elif format_name in {None, "json"}:
        _check_last_field(head)


def _check_first_entry(head: str) -> None:
    """Refuse a list whose first entry has no key."""
    rest = head.lstrip()[1:].lstrip()
    try:
        first, _ = json.JSONDecoder().raw_decode(rest)
    except (ValueError, RecursionError):
        return
    if not (isinstance(first, dict) and "key" in first):
        why = f"entry 1 has no field `key`; {formats.EXPECTED_CONSUL}"
        raise FormatError(head.count("\n", 0, len(head) - len(rest)) + 1, why)


def _check_last_field(head: str) -> None:
    """Refuse an object whose head ends within a nested value that no format has."""
    decode, end = json.JSONDecoder().raw_decode, 0
    while (field := _FIELD_NAME.match(head, end)) and field[1] not in {"entries", "kvs"}:
        try:
            _, end = decode(head, field.end())
        except (ValueError, RecursionError):
            if head.startswith(("[", "{"), field.end()):
                why = f"the value of {shown_key(field[1].encode())} is an object or a list"
                line = head.count("\n", 0, field.end()) + 1
                raise FormatError(line, f"{why}; {formats.NESTED_REMEDY}") from None
            return


def format_of_document(text: str) -> str:
    """Return the format of a JSON document, which its fields tell in any order."""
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
        header = msgspec.json.decode(fields["header"], type=dict[str, msgspec.Raw]).keys()
        has_only_etcd_fields = header <= _ETCD_HEADER and fields.keys() <= formats.ETCD_FIELDS
        return has_only_etcd_fields or header >= {"cluster_id", "member_id"}
    return False
