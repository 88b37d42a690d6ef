"""Replies that list things, as rows of a table: INFO, keys and values."""

from __future__ import annotations

import codecs
import json
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


# A string, an empty object or array, punctuation, or another literal.
_JSON_TOKEN: Final = re.compile(r'"(?:[^"\\]|\\.)*+"|\{\s*\}|\[\s*\]|[][{},:]|[^][{},:\s]+')

# INFO fields that are expected to differ between nodes.
_PER_NODE: Final = (
    *("metrics.", "replication.", "runtime.backup_dir", "storage.last_", "security.last_"),
    *("persistence.last_", "persistence.oldest_", "persistence.wal_segment_count"),
    *("persistence.wal_size_bytes", "security.storage_key_id", "usage."),
    *("persistence.backup_lag_seconds", "runtime.locked_auth_records", "security.cert_"),
    *("storage.key_count", "transport.listen", "config."),
)
# How INFO shows a secret in a cluster: a digest, and the ID of the key that has made it.
_FINGERPRINT: Final = re.compile(r"#[0-9a-f]{8}/([0-9a-f]{8})")


def compare(infos: Sequence[Mapping[str, str]]) -> list[tuple[str, tuple[str, ...], bool]]:
    """Return each field's name, values and whether they differ unexpectedly; those come first."""
    names = dict.fromkeys(name for info in infos for name in info)
    rows = []
    for name in sorted(names):
        values = tuple(info.get(name, "–") for info in infos)
        # A node of another release can lack fields, which says nothing about its settings.
        known = {info[name] for info in infos if name in info}
        rows.append((name, values, _differ(known) and not name.startswith(_PER_NODE)))
    return sorted(rows, key=lambda row: (not row[2], row[0].startswith("metrics."), row[0]))


def _differ(values: set[str]) -> bool:
    """Whether these distinct texts prove a difference. Fingerprints of different keys do not."""
    key_ids = [found[1] for value in values if (found := _FINGERPRINT.fullmatch(value))]
    if len(key_ids) + ("hidden" in values) == len(values):
        return len(set(key_ids)) < len(key_ids)
    return len(values) > 1


def shown_key(key: bytes) -> str:
    """Return a key or value as text, or in hex if it is not UTF-8."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return f"0x{key.hex()}"


def text_start(value: bytes, bytes_max: int | None = None) -> str | None:
    """Return the text of the first `bytes_max` bytes; `None` if they are not UTF-8.

    A character that the limit cuts in two is left out.
    """
    start = value[:bytes_max]
    try:
        return codecs.getincrementaldecoder("utf-8")().decode(start, len(start) == len(value))
    except UnicodeDecodeError:
        return None


def shown_value(
    value: bytes, *, as_hex: bool = False, bytes_max: int | None = None
) -> tuple[str, list[str]]:
    """Return the kind of a value, and the lines of its first `bytes_max` bytes."""
    text = None if as_hex else text_start(value, bytes_max)
    if text is None:
        return "hex" if as_hex else "binary", _dump(value[:bytes_max])
    with suppress(ValueError, RecursionError):
        if isinstance(json.loads(text), dict | list):
            return "JSON", _indented(text)
    return "text", text.split("\n")


def _indented(text: str) -> list[str]:
    """Return the lines of valid JSON. Numbers, escapes and repeated names stay as written."""
    lines, depth = [""], 0
    for part in _JSON_TOKEN.findall(text):
        if part in {"}", "]"}:
            depth -= 1
            lines.append("  " * depth)
        # An empty object or array may have line breaks inside.
        lines[-1] += ": " if part == ":" else part.replace("\n", "")
        if part in {"{", "[", ","}:
            depth += part != ","
            lines.append("  " * depth)
    return lines


def _dump(value: bytes) -> list[str]:
    lines = []
    for start in range(0, len(value), 16):
        part = value[start : start + 16]
        text = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in part)
        lines.append(f"{start:08x}  {part.hex(' '):47}  {text}")
    return lines
