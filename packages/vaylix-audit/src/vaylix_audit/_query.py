"""Which records a search selects. Pure."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from vaylix_audit._json import quote

_TEXT_FIELDS: Final = ("peer", "username", "opcode", "status", "error_code", "event_type")
# The commands whose records name no key, although they change all keys.
_ON_ALL_KEYS: Final = ("CLEAR", "FLUSHALL", "FLUSHDB", "RESTORE", "RESTORE_FROM")
# The line of such a command, or of a count of them, has one of `_TYPES` and one of `_NAMES`.
_TYPES: Final = (b'"event_type":"command"', b'"event_type":"audit_events_suppressed"')
_NAMES: Final = (b"CLEAR", b"FLUSH", b"RESTORE")
_QUOTED: Final = re.compile(r'(?<!\\)"(?:[^"\\\x00-\x1f]|\\["\\nrt]|\\u[0-9a-f]{4})*"')
_WORD: Final = re.compile(rf"(?:{_QUOTED.pattern}|[^ ])+")
# A successful login, or the count of such logins.
_LOGIN: Final = re.compile(
    rb'"status":"ok","error_code":null,"latency_ms":\d+,"event_type":"(?:auth"|audit_events_'
    rb'suppressed","details":\{"count":"\d+","error_code":"","host":"[^"]*","opcode":"AUTH")'
)
# A short text of these digits occurs in most lines, in fields that are not searched.
_HEXADECIMAL: Final = re.compile(rb"[0-9a-f]{1,5}")
_HASHES: Final = re.compile(rb'"previous_hash":".{64}","event_hash":".{64}"')
_REQUEST_ID: Final = re.compile(rb'"request_id":".{36}","opcode"')


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditQuery:
    """The conditions of `search_records`. A record must meet all of them."""

    # A part of the address, user, command, status, error code or event type, or of a value in
    # `details`. Or words as a report prints them: whole values, and the beginnings of details as
    # `name=value`. Case matters. Since the text may be a key, it also selects the commands that
    # change all keys: CLEAR, FLUSHALL, FLUSHDB, RESTORE and RESTORE_FROM.
    text: str = ""
    # The Redis database of that key. A command that names another one does not change it.
    database: int = 0
    # Whether `text` is a whole key, which only the detail `key` is compared with.
    is_key: bool = False
    # The user who has sent the request, or whom the request names.
    user: str | None = None
    # Whether successful logins, and the records that count them, are selected.
    with_logins: bool = True
    # The earliest time of a record, as Unix time.
    since_ms: int = 0
    # Only records with a higher number than this are selected.
    after: int = 0

    @property
    def key(self) -> str:
        """The key that the text may name: the value of a word `key=...`, or else the text."""
        words = () if self.is_key else _words(self.text)
        return next((word[4:] for word in words if word.startswith("key=")), self.text)


def may_match(query: AuditQuery, lines: bytes, count: int) -> bool:
    """Return False if none of `count` lines, in the notation of `encode_record`, is selected.

    This decodes nothing, and disregards the query's range.
    """
    if query.user and _escaped(query.user) not in lines:
        return False
    if not query.with_logins and len(_LOGIN.findall(lines)) >= count:
        return False
    if any(each in lines for each in _TYPES) and any(name in lines for name in _NAMES):
        return True
    text = _escaped(query.text)
    if _HEXADECIMAL.fullmatch(text) and text in lines:
        lines = _REQUEST_ID.sub(b"", _HASHES.sub(b"", lines))
    parts = (_escaped(part) for word in _words(query.text) for part in word.split("="))
    return text in lines or all(part != text and part in lines for part in parts)


def matches(query: AuditQuery, line: bytes) -> bool:
    """Return whether a line meets all but the query's range, or is too damaged to tell."""
    if not may_match(query, line, 1):
        return False
    try:
        # Several times faster than `decode_record`.
        fields = json.loads(line)
        details = fields["details"]
        users = (fields["username"], details.get("username"), details.get("target_user"))
        if query.user is not None and query.user not in users:
            return False
        kind, database = fields["event_type"], str(query.database)
        opcode = {"command": fields, "audit_events_suppressed": details}.get(kind, {}).get("opcode")
        if opcode in _ON_ALL_KEYS and details.get("database", database) == database:
            return True
        if query.is_key:
            return bool(details.get("key") == query.text)
        texts = [*filter(None, map(fields.get, _TEXT_FIELDS)), *details.values()]
        if any(query.text in text for text in texts):
            return True
        # A report shortens the address and `slow_command`, and shows a count as what it counts.
        texts.append((fields["peer"] or "").rpartition(":")[0])
        texts += ["slow"] * (kind == "slow_command") + ["error"] * bool(details.get("error_code"))
        named = [f"{name}={value}" for name, value in details.items()]
        rest = set(_words(query.text)).difference(texts)
        return all("=" in word and any(each.startswith(word) for each in named) for word in rest)
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return True


@lru_cache(maxsize=1)
def _words(text: str) -> list[str]:
    """Split a text at the spaces outside of quotes, and decode its JSON strings."""
    # A report shows an empty cell as a dash.
    words = [word for word in _WORD.findall(text) if word != "-"] or [text]
    return [_QUOTED.sub(lambda quoted: json.loads(quoted[0]), word) for word in words]


def _escaped(text: str) -> bytes:
    return quote(text)[1:-1].encode(errors="surrogatepass")
