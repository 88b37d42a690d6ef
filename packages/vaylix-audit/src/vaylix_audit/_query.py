"""Which records a search selects. Pure."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Final

from vaylix_audit._json import quote

_TEXT_FIELDS: Final = ("peer", "username", "opcode", "status", "error_code", "event_type")
# The commands whose records name no key, although they change all keys.
_ON_ALL_KEYS: Final = ("CLEAR", "FLUSHALL", "FLUSHDB", "RESTORE", "RESTORE_FROM")
# The line of such a command contains `_COMMAND`, and one of `_NAMES`.
_COMMAND: Final = b'"event_type":"command"'
_NAMES: Final = (b"CLEAR", b"FLUSH", b"RESTORE")
_LOGIN: Final = re.compile(rb'"status":"ok","error_code":null,"latency_ms":\d+,"event_type":"auth"')


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditQuery:
    """The conditions of `search_records`. A record must meet all of them."""

    # A part of the address, user, command, status, error code or event type, or of a value in
    # `details`. Case matters. Since the text may be a key, it also selects the commands that
    # change all keys: CLEAR, FLUSHALL, FLUSHDB, RESTORE and RESTORE_FROM.
    text: str = ""
    # Whether `text` is a whole key, which only the detail `key` is compared with.
    is_key: bool = False
    # The user who has sent the request, or whom the request names.
    user: str | None = None
    # Whether successful logins are selected.
    with_logins: bool = True
    # The earliest time of a record, as Unix time.
    since_ms: int = 0
    # Only records with a higher number than this are selected.
    after: int = 0


class Matcher:
    """Tests lines, in the notation of `encode_record`, against all but a query's range."""

    def __init__(self, query: AuditQuery) -> None:
        self._query = query
        self._text = _escaped(query.text)
        self._user = _escaped(query.user or "")

    def may_match(self, lines: bytes, count: int) -> bool:
        """Return False if none of `count` lines matches. This decodes nothing."""
        return (
            self._user in lines
            and (self._text in lines or (_COMMAND in lines and any(n in lines for n in _NAMES)))
            and (self._query.with_logins or len(_LOGIN.findall(lines)) < count)
        )

    def matches(self, line: bytes) -> bool:
        """Return whether a line matches, or has to be decoded since it is damaged."""
        query = self._query
        if not self.may_match(line, 1):
            return False
        try:
            # Several times faster than `decode_record`, and a short text occurs in most hashes.
            fields = json.loads(line)
            details = fields["details"]
            users = (fields["username"], details.get("username"), details.get("target_user"))
            if query.user is not None and query.user not in users:
                return False
            if fields["event_type"] == "command" and fields["opcode"] in _ON_ALL_KEYS:
                return True
            if query.is_key:
                return bool(details.get("key") == query.text)
            texts = (*map(fields.get, _TEXT_FIELDS), *details.values())
            return any(query.text in text for text in texts if text is not None)
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            return True


def _escaped(text: str) -> bytes:
    return quote(text)[1:-1].encode(errors="surrogatepass")
