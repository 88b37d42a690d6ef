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
from vaylix_storage.internal import scan_page

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller

# Key visits, as SCAN counts them: for a page, and between two chances for other requests.
_PAGE_VISITS: Final = 1024
_SLICE_VISITS: Final = 32
# The native table copies the value of an entry, which costs a visit for so many bytes.
_VISIT_BYTES: Final = 8192


def _scan_sizes(caller: Caller, request: vtp.Request) -> Action:
    command = request.command
    assert isinstance(command, vtp.ScanSizes)
    scan = log.Scan(command.cursor, command.pattern.encode(), _PAGE_VISITS)
    if caller.login.rights is not None and not may_apply(scan, caller.login.rights):
        return caller.login.denial()
    return Start(lambda answer: caller.services.tasks.start(_page(caller, scan), answer))


async def _page(caller: Caller, scan: log.Scan) -> vtp.Reply:
    table, now_ms = caller.services.keyspace.table, caller.services.write_path.read_time_ms()
    page, _ = scan_page(
        table, scan.cursor, scan.pattern, scan.count, now_ms, visits_max=_PAGE_VISITS
    )
    page = readable_page(scan, page, caller.login.readable)
    sizes: list[tuple[str, int, bool]] = []
    visits = _SLICE_VISITS
    for key in page.keys:
        if visits >= _SLICE_VISITS:
            visits = 0
            await asyncio.sleep(0)
        if (entry := table.find(key, now_ms)) is not None:
            size = len(key) + len(entry.value)
            sizes.append((key.decode(errors="replace"), size, entry.expires_at_ms != 0))
            visits += 1 + size // _VISIT_BYTES
    cursor = b"%d" % page.cursor
    return vtp.Entries(((b"cursor", cursor), (b"keys", msgspec.msgpack.encode(sizes))))


COMMANDS: Final[Records] = {
    vtp.ScanSizes: replace(
        unlogged(_scan_sizes, names=["pattern"], in_maintenance=True),
        handle_with_engine=engine.refuse_list,
    )
}
