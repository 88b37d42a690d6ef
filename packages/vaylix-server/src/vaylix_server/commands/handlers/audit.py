"""SEARCH AUDIT: one page of a search in the audit log, read on a thread."""

from __future__ import annotations

import asyncio
from functools import partial
from threading import Event
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_audit import AuditQuery, encode_record, search_records
from vaylix_audit.errors import AuditError
from vaylix_protocol import ErrorCode, error_reply
from vaylix_protocol.redis_keys import database_of
from vaylix_server.audit.key_text import recorded_key
from vaylix_server.commands.actions import Action, Start
from vaylix_server.commands.spec import Records, unlogged

if TYPE_CHECKING:
    from vaylix_server.audit.trail import AuditTrail
    from vaylix_server.commands.caller import Caller
    from vaylix_server.commands.services import Services


_COUNT_DEFAULT: Final = 100
_COUNT_MAX: Final = 1000
# With this limit an overloaded server still answers a search within a second or two.
_PAUSE_SECONDS_MAX: Final = 0.01


def _search_audit(caller: Caller, request: vtp.Request) -> Action:
    command, services = request.command, caller.services
    assert isinstance(command, vtp.SearchAudit)
    audit = services.audit
    if audit is None:
        return ErrorCode.UNSUPPORTED_COMMAND.reply("this server keeps no audit log")

    async def search() -> vtp.Reply:
        async with services.audit_search_lock:
            return await asyncio.to_thread(_page, services, audit, command)

    return Start(lambda answer: services.tasks.start(search(), answer))


def _page(services: Services, audit: AuditTrail, command: vtp.SearchAudit) -> vtp.Reply:
    key = AuditQuery(text=command.text, is_key=command.is_key).key
    stored = key.encode(errors="replace")
    is_audited = services.audited_keys is not None and services.audited_keys.has_all([stored])
    is_key = command.is_key or (is_audited and key == command.text)
    query = AuditQuery(
        text=recorded_key(stored) if is_key else command.text,
        database=database_of(stored),
        is_key=command.is_key,
        user=command.user,
        with_logins=command.with_logins,
        since_ms=command.since_ms,
        after=command.after,
    )
    count = _COUNT_DEFAULT if command.count is None else min(command.count, _COUNT_MAX)
    try:
        page = search_records(
            audit.path,
            query,
            cursor=command.cursor,
            count=count,
            written=audit.written_sequence,
            pause=partial(_wait_for_loop, services.loop),
        )
    except ValueError as error:
        return ErrorCode.INVALID_ARGUMENTS.reply(str(error))
    except AuditError as error:
        return error_reply(ErrorCode.SERVER_IO_FAILED, err=error.what)
    fields: dict[str, object] = {
        "cursor": page.cursor or "",
        "skipped": "\n".join(page.skipped),
        "key": key,
        "is_audited_key": str(is_audited).lower(),
        "has_log_failed": str(audit.is_behind).lower(),
    }
    if page.searched:
        fields.update(newest=page.searched[-1], oldest=page.searched[0], oldest_ms=page.oldest_ms)
    pairs = [(name.encode(), str(text).encode(errors="replace")) for name, text in fields.items()]
    pairs += [(b"%d" % each.sequence, encode_record(each).rstrip(b"\n")) for each in page.records]
    return vtp.Entries(tuple(pairs))


def _wait_for_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Wait until the loop has served the requests that are ready.

    The loop releases the GIL for each socket, and would have to wait for this thread each time.
    """
    has_run = Event()
    loop.call_soon_threadsafe(has_run.set)
    has_run.wait(_PAUSE_SECONDS_MAX)


COMMANDS: Final[Records] = {
    vtp.SearchAudit: unlogged(_search_audit, in_maintenance=True),
}
