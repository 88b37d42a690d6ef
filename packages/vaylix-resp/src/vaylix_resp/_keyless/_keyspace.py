"""SCAN, KEYS, DBSIZE, FLUSHDB and FLUSHALL."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_resp._commands import parse_integer
from vaylix_resp._direct import plain, value_of
from vaylix_resp._keyless._model import quoted
from vaylix_resp._patterns import Pattern
from vaylix_resp._sizes import too_large
from vaylix_resp._values import Error, error_of

if TYPE_CHECKING:
    from collections.abc import Generator

    from vaylix_resp._keyless._model import Connection, Exchange
    from vaylix_resp._values import Value

# Not Final: a test lowers it.
KEYS_REPLY_BYTES_MAX = vtp.FRAME_BYTES_MAX

_PAGE_KEYS_MAX: Final = 4096
# Keys of a page times bytes of the pattern: this bounds the time that matching takes at once.
_PAGE_WORK_MAX: Final = 32 * 1024
_CURSOR: Final = re.compile(rb"[0-9]{1,20}")
_CURSOR_MAX: Final = 2**64 - 1
_TYPES: Final = (b"string", b"list", b"set", b"zset", b"hash", b"stream")
_SYNTAX_ERROR: Final = "ERR syntax error"


def scan(connection: Connection, arguments: list[bytes]) -> Exchange:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]."""
    if not _CURSOR.fullmatch(arguments[1]) or int(arguments[1]) > _CURSOR_MAX:
        raise Error("ERR invalid cursor")
    if len(arguments) % 2:
        raise Error(_SYNTAX_ERROR)
    text, count, kind = b"*", 10, b"string"
    for option, operand in zip(map(bytes.upper, arguments[2::2]), arguments[3::2], strict=True):
        if option == b"MATCH":
            text = operand
        elif option == b"TYPE":
            kind = operand.lower()
        elif option != b"COUNT" or (count := parse_integer(operand)) < 1:
            raise Error(_SYNTAX_ERROR)
    if kind not in _TYPES:
        raise Error(f"ERR unknown type name {quoted(kind)}")
    cursor, keys = yield from _page(int(arguments[1]), _pattern(connection, text), count)
    return [b"%d" % cursor, [*keys]] if kind == b"string" else [b"0", []]


def keys(connection: Connection, arguments: list[bytes]) -> Exchange:
    """KEYS pattern: a whole SCAN, between whose pages other clients are served."""
    pattern = _pattern(connection, arguments[1])
    found: list[Value] = []
    cursor = size = 0
    while True:
        cursor, page = yield from _page(cursor, pattern, _PAGE_KEYS_MAX)
        found += page
        size += sum(map(len, page)) + 8 * len(page)
        if size > KEYS_REPLY_BYTES_MAX:
            raise Error(
                f"ERR the keys take more than {KEYS_REPLY_BYTES_MAX} bytes; use SCAN "
                f"[{vtp.ErrorCode.QUOTA_EXCEEDED.code}]"
            )
        if not cursor:
            return found


def _pattern(connection: Connection, text: bytes) -> Pattern:
    limit = connection.settings.max_key_bytes
    if len(text) > limit:
        raise error_of(too_large("bytes in a pattern", len(text), limit, "key-bytes"))
    return Pattern(text)


def _page(
    cursor: int, pattern: Pattern, count: int
) -> Generator[vtp.Command, vtp.Reply, tuple[int, list[bytes]]]:
    count = min(count, _PAGE_KEYS_MAX)
    if not pattern.is_exact:
        count = min(count, max(1, _PAGE_WORK_MAX // pattern.size))
    reply = yield vtp.Scan(cursor, None if pattern.widened == "*" else pattern.widened, count)
    if isinstance(reply, vtp.ErrorReply):
        if reply.code == vtp.ErrorCode.PERMISSION_DENIED.code:
            why = "permission denied; give a pattern that one of your grants covers, such as app:*"
            reply = vtp.ErrorReply(reply.code, reply.name, why)
        raise error_of(reply)
    assert isinstance(reply, vtp.ScanPage)
    return reply.cursor, list(
        reply.keys if pattern.is_exact else filter(pattern.matches, reply.keys)
    )


def count_keys(_connection: Connection, _arguments: list[bytes]) -> Exchange:
    """DBSIZE."""
    return value_of((yield vtp.DbSize()), plain)


def flush(_connection: Connection, arguments: list[bytes]) -> Exchange:
    """FLUSHDB and FLUSHALL; the keys are gone with the reply, with SYNC and with ASYNC."""
    if [word.upper() for word in arguments[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise Error(_SYNTAX_ERROR)
    return value_of((yield vtp.Clear()), plain)
