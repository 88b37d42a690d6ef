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
from vaylix_storage.internal import SHARD_COUNT, scan_page

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller

# Key visits, as SCAN counts them.
_PAGE_VISITS: Final = 4096
_TURN_VISITS_MIN: Final = 256
# The native table copies the value of an entry that it returns.
_TURN_BYTES: Final = 1024 * 1024


def _scan_sizes(caller: Caller, request: vtp.Request) -> Action:
    command = request.command
    assert isinstance(command, vtp.ScanSizes)
    scan = log.Scan(command.cursor, command.pattern.encode(), _PAGE_VISITS)
    if caller.rights is not None and not may_apply(scan, caller.rights):
        return caller.denial()
    return Start(lambda answer: caller.services.tasks.start(_page(caller, scan), answer))


async def _page(caller: Caller, scan: log.Scan) -> vtp.Reply:
    table, now_ms = caller.services.keyspace.table, caller.services.write_path.read_time_ms()
    # A turn sorts a whole shard, and must have visits left for its keys.
    turn_visits = min(_PAGE_VISITS, max(_TURN_VISITS_MIN, 2 * table.entry_count // SHARD_COUNT))
    sizes: list[tuple[str, int, bool]] = []
    visits = 0
    while True:
        page, cost = scan_page(
            table, scan.cursor, scan.pattern, scan.count, now_ms, visits_max=turn_visits
        )
        readable, copied = readable_page(scan, page, caller.readable), 0
        await asyncio.sleep(0)
        for key in readable.keys:
            if (entry := table.find(key, now_ms)) is not None:
                size = len(key) + len(entry.value)
                sizes.append((key.decode(errors="replace"), size, entry.expires_at_ms != 0))
                if (copied := copied + size) >= _TURN_BYTES:
                    copied = 0
                    await asyncio.sleep(0)
        if (visits := visits + cost) >= _PAGE_VISITS or not page.cursor:
            keys = msgspec.msgpack.encode(sizes)
            return vtp.Entries(((b"cursor", b"%d" % readable.cursor), (b"keys", keys)))
        scan = log.Scan(page.cursor, scan.pattern, scan.count)
        await asyncio.sleep(0)


COMMANDS: Final[Records] = {
    vtp.ScanSizes: replace(
        unlogged(_scan_sizes, names=["pattern"], in_maintenance=True),
        handle_with_engine=engine.refuse_list,
    )
}
