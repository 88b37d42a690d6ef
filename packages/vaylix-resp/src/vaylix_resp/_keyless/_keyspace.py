"""SCAN, KEYS, DBSIZE, FLUSHDB and FLUSHALL. All but the last see only the selected database."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

import vaylix_protocol as vtp
from vaylix_protocol.port_commands import Stat
from vaylix_protocol.redis_keys import ESCAPE, PREFIXES, client_key, stored_key
from vaylix_resp._commands._direct import plain
from vaylix_resp._commands._entries import TYPE_NAMES
from vaylix_resp._commands._numbers import parse_cursor, parse_integer
from vaylix_resp._commands.patterns import Pattern, checked_pattern
from vaylix_resp._commands.sizes import over_quota, too_large
from vaylix_resp._direct.outstanding import CLEAR_SOLE_DATABASE
from vaylix_resp._direct.translation import value_of
from vaylix_resp._wire.values import OK, Error, Listing, error_of, quoted

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from vaylix_resp._keyless._model import Connection, Exchange

# Gives the next cursor, keys of the selected database, and how many of others the page had.
_Paging: TypeAlias = "Generator[vtp.Command, vtp.Reply, tuple[int, list[bytes], int]]"

# Not Final: tests lower them.
KEYS_REPLY_BYTES_MAX = vtp.FRAME_BYTES_MAX
PAGE_KEYS_MAX = 4096
# Of the server, for one SCAN: this bounds how long its client waits.
SCAN_PAGES_MAX = 64

# Keys of a page times bytes of the pattern: this bounds the time that matching takes at once.
_PAGE_WORK_MAX: Final = 32 * 1024
# A SCAN whose keys take this much asks for no further page.
_FILLED_BYTES: Final = 1024 * 1024
# What a key takes in a request beside its bytes, at most.
_KEY_HEADER_BYTES: Final = 8
_TYPES: Final = (b"string", b"list", b"set", b"zset", b"hash", b"stream")
_SYNTAX_ERROR: Final = "ERR syntax error"


def scan(connection: Connection, arguments: list[bytes]) -> Exchange:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]."""
    cursor = parse_cursor(arguments[1])
    if len(arguments) % 2:
        raise Error(_SYNTAX_ERROR)
    text, count, kind = b"*", 10, None
    for option, operand in zip(map(bytes.upper, arguments[2::2]), arguments[3::2], strict=True):
        if option == b"MATCH":
            text = operand
        elif option == b"TYPE":
            kind = operand.lower()
        elif option != b"COUNT" or (count := parse_integer(operand)) < 1:
            raise Error(_SYNTAX_ERROR)
    if kind is not None and kind not in _TYPES:
        raise Error(f"ERR unknown type name {quoted(kind)}")
    cursor, keys = yield from _filled_page(connection, cursor, _pattern(connection, text), count)
    if kind is not None:
        if kind.decode() not in TYPE_NAMES.values():
            return [b"0", []]
        keys = yield from _of_type(connection, keys, kind.decode())
    return [b"%d" % cursor, Listing(iter([keys]), is_map=False)]


def _of_type(
    connection: Connection, names: list[bytes], wanted: str
) -> Generator[vtp.Command, vtp.Reply, list[bytes]]:
    """Return those of a client's keys that have a type."""
    stored = {stored_key(connection.database, name): name for name in names}
    items: list[vtp.Item] = []
    for batch in _batches(connection, list(stored)):
        if isinstance(reply := (yield Stat(batch)), vtp.ErrorReply):
            raise error_of(reply)
        assert isinstance(reply, vtp.Items)
        items += [item for item in reply.items if item.value is not None]
    return [stored[item.key] for item in items if TYPE_NAMES[item.kind] == wanted]


def keys(connection: Connection, arguments: list[bytes]) -> Exchange:
    """KEYS pattern: a whole SCAN, between whose pages other clients are served."""
    pattern = _pattern(connection, arguments[1])
    pages: list[list[bytes]] = []
    cursor = size = 0
    while True:
        cursor, page, _ = yield from _page(connection, cursor, pattern, PAGE_KEYS_MAX)
        pages += [page] if page else []
        size += sum(map(len, page)) + 8 * len(page)
        if size > KEYS_REPLY_BYTES_MAX:
            why = f"the keys take more than {KEYS_REPLY_BYTES_MAX} bytes; use SCAN"
            raise error_of(over_quota(why))
        if not cursor:
            return Listing(iter(pages), is_map=False)


def _pattern(connection: Connection, text: bytes) -> Pattern:
    limit = connection.settings.max_key_bytes
    if len(text) > limit:
        raise error_of(too_large("bytes in a pattern", len(text), limit, "key-bytes"))
    return checked_pattern(text)


def _filled_page(
    connection: Connection, cursor: int, pattern: Pattern, count: int
) -> Generator[vtp.Command, vtp.Reply, tuple[int, list[bytes]]]:
    """Return about the page that the database would give if there were no others.

    The server scans all databases in one order. Keys of others use up the work that it does for a
    page, and in database 0 also the page itself, since no pattern excludes them.
    """
    found: list[bytes] = []
    count = size = min(count, PAGE_KEYS_MAX)
    passed_count = 0
    for page_count in range(1, SCAN_PAGES_MAX + 1):
        cursor, page, foreign_count = yield from _page(connection, cursor, pattern, size)
        found += page
        passed_count += foreign_count
        if not cursor or len(found) >= count or sum(map(len, found)) >= _FILLED_BYTES:
            break
        if not foreign_count and page_count >= _dilution(connection):
            break
        size = (count - len(found)) * (1 + passed_count // (1 + len(found)))
    return cursor, found


def _dilution(connection: Connection) -> int:
    """Return how many keys the server has for each one of the selected database; 0 if unknown."""
    counts = map(connection.status.key_counts, range(len(PREFIXES)))
    return sum(each[0] for each in counts if each is not None) // (_key_count(connection) or 1)


def _page(connection: Connection, cursor: int, pattern: Pattern, count: int) -> _Paging:
    """Return a page with the client's keys that match."""
    count = min(count, PAGE_KEYS_MAX, max(1, _PAGE_WORK_MAX // max(1, pattern.size)))
    reads_all = connection.status.permits(connection.client, "read")
    wanted = pattern.widened(connection.database, reads_all=reads_all)
    cursor, stored, foreign_count = yield from _stored_page(connection, cursor, wanted, count)
    if ESCAPE in b"".join(stored):
        names = [name for name in map(client_key, stored) if name is not None]
    else:
        start = len(PREFIXES[connection.database])
        names = [key[start:] for key in stored] if start else stored
    return cursor, list(filter(pattern.matches, names)), foreign_count


def _stored_page(connection: Connection, cursor: int, pattern: str, count: int) -> _Paging:
    """Return a page with stored keys."""
    reply = yield vtp.Scan(cursor, None if pattern == "*" else pattern, count)
    if isinstance(reply, vtp.ErrorReply):
        if reply.code == vtp.ErrorCode.PERMISSION_DENIED.code:
            why = "permission denied; give a pattern that one of your grants covers, such as app:*"
            reply = vtp.ErrorReply(reply.code, reply.name, why)
        raise error_of(reply)
    assert isinstance(reply, vtp.ScanPage)
    prefix, others = PREFIXES[connection.database], PREFIXES[1:]
    # Otherwise the scan would pass over all keys of the other databases.
    cursor = 0 if _key_count(connection) == 0 else reply.cursor
    own = [key for key in reply.keys if key.startswith(prefix)] if prefix else list(reply.keys)
    if not prefix and b"@db" in b"".join(own):
        own = [key for key in own if not key.startswith(others)]
    return cursor, own, len(reply.keys) - len(own)


def _key_count(connection: Connection) -> int | None:
    counts = connection.status.key_counts(connection.database)
    return None if counts is None else counts[0]


def count_keys(connection: Connection, _arguments: list[bytes]) -> Exchange:
    """DBSIZE."""
    prefix = PREFIXES[connection.database]
    _require(connection, "read", "DBSIZE")
    # The read makes the count linearizable. A data engine refuses DBSIZE, and says how to count.
    is_counted = _key_count(connection) is not None
    reply = yield vtp.Exists(prefix) if is_counted else vtp.DbSize()
    return value_of(reply, lambda _: _key_count(connection))


def flush_all(_connection: Connection, arguments: list[bytes]) -> Exchange:
    """FLUSHALL; the keys are gone with the reply, with SYNC and with ASYNC."""
    _check_mode(arguments)
    return value_of((yield vtp.Clear()), plain)


def flush_database(connection: Connection, arguments: list[bytes]) -> Exchange:
    """FLUSHDB: atomic if database 0 is selected and has all keys, otherwise page by page.

    The log decides which it is. After a check on this node, a plain CLEAR would delete a key that
    another client stores in another database before the commit.
    """
    _check_mode(arguments)
    may = partial(connection.status.permits, connection.client)
    if not (may("clear") and _is_only_database(connection)):
        _require_paging(connection)
    prefix = PREFIXES[connection.database]
    if not connection.database and _key_count(connection) is not None:
        reply = yield CLEAR_SOLE_DATABASE
        if isinstance(reply, vtp.ErrorReply):
            raise error_of(reply)
        if isinstance(reply, vtp.Bool) and reply.value:
            return OK
        _require_paging(connection)
    # Maintenance refuses FLUSHDB also if there is nothing to delete.
    elif (refusal := connection.client.refusal(vtp.Del((prefix,)))) is not None:
        raise error_of(refusal)
    elif not connection.settings.audit_commands:
        connection.status.audit_clear(connection.client, "FLUSHDB")
    return (yield from _delete_pages(connection))


def _require_paging(connection: Connection) -> None:
    for permission in ("clear", "read", "write"):
        _require(connection, permission, "FLUSHDB")


def _delete_pages(connection: Connection) -> Exchange:
    """Delete the keys of the selected database. A key that is written meanwhile may stay."""
    pattern, cursor = PREFIXES[connection.database].decode() + "*", 0
    while True:
        cursor, page, _ = yield from _stored_page(connection, cursor, pattern, PAGE_KEYS_MAX)
        for batch in _batches(connection, page):
            if isinstance(reply := (yield vtp.Del(batch)), vtp.ErrorReply):
                raise error_of(reply)
        if not cursor:
            return OK


def _is_only_database(connection: Connection) -> bool:
    """Return whether database 0 is selected, and this node has no keys in any other."""
    others = map(connection.status.key_counts, range(1, len(PREFIXES)))
    return not connection.database and all(each is not None and not each[0] for each in others)


def _batches(connection: Connection, names: Sequence[bytes]) -> list[tuple[bytes, ...]]:
    """Split keys so that each part is within the limits of one request."""
    settings, longest = connection.settings, max(map(len, names), default=0)
    fitting = settings.max_request_payload_bytes // (longest + _KEY_HEADER_BYTES)
    size = max(1, min(settings.max_keys_per_batch, fitting))
    return [tuple(names[start : start + size]) for start in range(0, len(names), size)]


def _check_mode(arguments: list[bytes]) -> None:
    if [word.upper() for word in arguments[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise Error(_SYNTAX_ERROR)


def _require(connection: Connection, permission: str, name: str) -> None:
    """Raise NOPERM unless the user holds a permission on the whole selected database."""
    prefix = PREFIXES[connection.database]
    if not connection.status.permits(connection.client, permission, prefix):
        why = f"permission denied; {name} needs {permission} on {prefix.decode()}*"
        raise error_of(vtp.ErrorCode.PERMISSION_DENIED.reply(why))
