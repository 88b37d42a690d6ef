"""The command `report audit`: searches the audit logs of all nodes."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

from vaylix_client.aio import Client
from vaylix_client.errors import ClientError, UnsupportedCommandError
from vaylix_client.internal.audit_search import AuditNode, AuditSearch, shown_time
from vaylix_client.shell._node_reports import ask_all, note_lines
from vaylix_client.shell._progress import progress_bar
from vaylix_client.shell._reports import aligned, paragraphs
from vaylix_protocol import SearchAudit

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_client._base.settings import Settings
    from vaylix_client.internal.audit_search import AuditRow
    from vaylix_client.shell._node_reports import Answer
    from vaylix_client.shell._own_commands import AuditRequest
    from vaylix_client.shell._screen import Screen


_TITLES: Final = ("TIME", "NODE", "USER", "FROM", "EVENT", "RESULT", "DETAILS")
_CONNECTIONS_MAX: Final = 10


def show_audit_report(request: AuditRequest, settings: Settings, screen: Screen) -> None:
    """Write the report; after Ctrl-C, the part so far. Raise `ClientError` if all nodes refuse."""
    answers, notes = ask_all(settings, None)
    query = SearchAudit(
        request.text, request.is_key, request.user, not request.hides_logins, request.since_ms or 0
    )
    search = AuditSearch(query, request.count, keeps_text=screen.has_json)
    try:
        asyncio.run(_search(search, answers))
    except KeyboardInterrupt:
        _show(search, notes, screen)
        raise
    if len(search.errors) == sum(not answer.reply.failure for answer in answers):
        for error in search.errors.values():
            if not isinstance(error, UnsupportedCommandError):
                raise error
    _show(search, notes, screen)


async def _search(search: AuditSearch, answers: Sequence[Answer]) -> None:
    async with AsyncExitStack() as stack:
        nodes = [await _connect(answer, stack) for answer in answers]
        with progress_bar("Searching records (Ctrl-C: stop)", None) as advance:
            await search.run(nodes, advance)


async def _connect(answer: Answer, stack: AsyncExitStack) -> AuditNode:
    """Connect to the node that has answered. A load balancer may lead to others first."""
    (name, health, _, failure), settings = answer
    try:
        for _ in range(0 if failure else _CONNECTIONS_MAX):
            client = await stack.enter_async_context(Client(settings))
            if (await client.health()).get("node_id") == health.get("node_id"):
                return AuditNode(name, health, client.execute)
    except ClientError as error:
        failure = f"{error.message} ({error.code})"
    return AuditNode(name, health, None, failure or f"{settings.address} leads to other nodes")


def _show(search: AuditSearch, notes: Sequence[str], screen: Screen) -> None:
    report = search.report()
    notes = [*notes, *report.notes]
    # A decoded record takes five times the memory of its text, so each is decoded as it is written.
    records = [partial(_record, row) for row in report.rows if screen.has_json]
    document = {"type": "audit", "summary": report.summary, "audit": records, "notes": notes}
    cells = chain([_TITLES], map(_cells, report.rows))
    table = aligned(cells) if report.rows and not screen.has_json else []
    screen.show_document(document, *paragraphs(table, [report.summary], note_lines(notes)))


def _record(row: AuditRow) -> dict[str, object]:
    return {"node": row.node, **json.loads(row.text)}


def _cells(row: AuditRow) -> list[str]:
    cells = (shown_time(row.time_ms), row.node, row.user, row.host, row.event, row.result)
    return [cell or "-" for cell in (*cells, row.details)]
