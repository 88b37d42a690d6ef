"""SCAN SIZES: a page of SCAN with the size of each key, built between other requests."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_server.access import may_apply
from vaylix_server.commands.actions import Action, Start
from vaylix_server.commands.handlers import engine
from vaylix_server.commands.spec import Records, unlogged
from vaylix_server.commands.translate import readable_page
from vaylix_storage import commands as log
from vaylix_storage.internal import shard_page

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller
    from vaylix_storage import ScanPage

_SCAN_KEYS: Final = 512
# Key visits, as SCAN counts them.
_PAGE_VISITS: Final = 1024
_TURN_VISITS: Final = 32
# The native table copies the value of an entry, which costs a visit for so many bytes.
_VISIT_BYTES: Final = 8192


def _scan_sizes(caller: Caller, request: vtp.Request) -> Action:
    command = request.command
    assert isinstance(command, vtp.ScanSizes)
    scan = log.Scan(command.cursor, command.pattern.encode(), _SCAN_KEYS)
    if caller.login.rights is not None and not may_apply(scan, caller.login.rights):
        return caller.login.denial()
    return Start(lambda answer: caller.services.tasks.start(_page(caller, scan), answer))


async def _page(caller: Caller, scan: log.Scan) -> vtp.Reply:
    table, now_ms = caller.services.keyspace.table, caller.services.write_path.read_time_ms()
    sizes: list[tuple[str, int, bool]] = []
    cursor, visits, turn_visits = scan.cursor, 0, 0
    while visits < _PAGE_VISITS:
        page, cost = _next_keys(caller, log.Scan(cursor, scan.pattern, scan.count), now_ms)
        cursor, visits, turn_visits = page.cursor, visits + cost, turn_visits + cost
        for key in page.keys:
            if turn_visits >= _TURN_VISITS:
                turn_visits = 0
                await asyncio.sleep(0)
            if (entry := table.find(key, now_ms)) is not None:
                size = len(key) + len(entry.value)
                sizes.append((key.decode(errors="replace"), size, entry.expires_at_ms != 0))
                turn_visits += 1 + size // _VISIT_BYTES
        if not cursor:
            break
        if turn_visits >= _TURN_VISITS:
            turn_visits = 0
            await asyncio.sleep(0)
    return vtp.Entries(((b"cursor", b"%d" % cursor), (b"keys", msgspec.msgpack.encode(sizes))))


def _next_keys(caller: Caller, scan: log.Scan, now_ms: int) -> tuple[ScanPage, int]:
    """Return keys that the user may read, and their cost: a whole shard, or else a page of SCAN."""
    keyspace, readable = caller.services.keyspace, caller.login.readable
    prefix, star, rest = (scan.pattern or b"").partition(b"*")
    is_prefix = star and not rest and b"?" not in prefix
    is_covered = readable is not None and readable.has_prefix(prefix)
    if is_prefix and is_covered and (found := shard_page(keyspace.table, scan.cursor, prefix)):
        return found
    page = keyspace.scan(scan.cursor, scan.pattern, scan.count, now_ms)
    return readable_page(scan, page, readable), _PAGE_VISITS


COMMANDS: Final[Records] = {
    vtp.ScanSizes: replace(
        unlogged(_scan_sizes, names=["pattern"], in_maintenance=True),
        handle_with_engine=engine.refuse_list,
    )
}
