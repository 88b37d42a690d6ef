"""Searches the audit logs of several nodes, for the shell and the console.

It merges the records by their time, and says what was and was not searched.
"""

from __future__ import annotations

import asyncio
import json
import time
from bisect import bisect_left
from contextlib import suppress
from dataclasses import dataclass, field
from operator import attrgetter
from sys import intern
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from vaylix_client._call import call_of, text_entries
from vaylix_client.errors import ClientError, RateLimitedError
from vaylix_client.reports import Report, _grouped
from vaylix_protocol import ErrorCode, SearchAudit
from vaylix_protocol.internal import quote

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

    from vaylix_client._call import Call


# The lowest rate limit admits the two requests of a client's probe after two seconds.
_PAUSES_SECONDS: Final = (0.1, 1.0, 2.0, 2.0)
_SKIPPED_MAX: Final = 10
_OUTDATED: Final = "0.19 names no dropped events or removed members, and finds no NAME=VALUE"


class AuditNode(NamedTuple):
    """A node to search, with its reply to HEALTH. If `failure` gives a reason, it is not asked."""

    name: str
    health: Mapping[str, str]
    execute: Callable[[Call[dict[str, str]]], Awaitable[dict[str, str]]] | None
    failure: str = ""


class AuditRow(NamedTuple):
    """A record of a node; `text` is its JSON. Only `details` is escaped for a terminal.

    `event` is the command, or the type of an event of the server itself. `result` is empty if the
    record states none. `details` has `name=value` for what the other fields do not show.
    """

    time_ms: int
    node: str
    number: int
    user: str
    address: str
    host: str
    event: str
    result: str
    details: str
    text: str


@dataclass(slots=True)
class _Progress:
    """How far the log of one node is searched."""

    cursor: str | None = None
    # The newest record of the last complete run, and that of the present run.
    after: int = 0
    newest: int = 0
    oldest_ms: int | None = None
    is_complete: bool = False
    # What the node says that the search cannot find.
    limit: str = ""
    has_log_failed: bool = False
    failure: str = ""
    skipped: list[str] = field(default_factory=list)


class AuditSearch:
    """One search for the conditions of `query`, which keeps the newest `count` rows."""

    def __init__(self, query: SearchAudit, count: int, *, keeps_text: bool = True) -> None:
        self._query, self._count, self._keeps_text = query, count, keeps_text
        self._nodes: dict[str, _Progress] = {}
        # The newest first. One row beyond `count` shows that there are older ones.
        self._rows: list[AuditRow] = []
        self._is_on_engine = False
        # By node, the error of a request in the last run.
        self.errors: dict[str, ClientError] = {}

    async def run(
        self, nodes: Sequence[AuditNode], advance: Callable[[int], object] = lambda _: None
    ) -> None:
        """Search all nodes concurrently. A node that fails gets a note, and raises nothing.

        After each reply, `advance` gets the number of records that the node has searched for it.
        The next run continues a cancelled or failed one; after a complete one, it adds the records
        that are new. Runs must not overlap.
        """
        self._nodes = {node.name: self._nodes.get(node.name, _Progress()) for node in nodes}
        self._is_on_engine = any("data_engine" in node.health for node in nodes)
        self.errors = {}
        await asyncio.gather(*(self._search(node, advance) for node in nodes))

    def report(self) -> Report[AuditRow]:
        """Return the rows so far, the newest first, with the nodes and periods that they cover."""
        rows, since_ms = self._rows[: self._count], self._since_ms()
        whole = [name for name, node in self._nodes.items() if node.is_complete]
        since = f" since {shown_time(since_ms)}" if since_ms else ""
        extent = f"Searched {_listed(whole)}{since}" if whole else "No node was searched in full"
        summary = f"{len(rows)} record{'s' * (len(rows) != 1)}. {extent}."
        notes = []
        if len(self._rows) > self._count:
            notes.append(f"Only the newest {self._count} records are listed; older ones match too")
        for remark in (
            _failure,
            lambda node: _period(node, since_ms),
            _skipped,
            attrgetter("limit"),
        ):
            notes += _grouped({name: remark(node) for name, node in self._nodes.items()})
        if self._is_on_engine:
            notes.append("Other servers of the data engine are searched only if the URL names them")
        return Report(summary, rows, notes)

    def _since_ms(self) -> int:
        """Return the time before which no record can become a row."""
        is_full = len(self._rows) > self._count
        return self._rows[self._count - 1].time_ms if is_full else self._query.since_ms

    async def _search(self, node: AuditNode, advance: Callable[[int], object]) -> None:
        progress = self._nodes[node.name]
        progress.failure = node.failure
        try:
            while not progress.failure:
                page = await _execute(node, self._next_command(progress))
                has_more = self._accept(node.name, page)
                advance(int(page.get("newest", 0)) - int(page.get("oldest", 1)) + 1)
                if not has_more:
                    return
        except ClientError as error:
            self.errors[node.name] = error.with_traceback(None)
            progress.failure = f"{error.message} ({error.code})"
            if error.code == ErrorCode.INVALID_ARGUMENTS.code:
                # The log of the cursor was replaced.
                progress.cursor = None

    def _merge(self, row: AuditRow) -> None:
        at = bisect_left(self._rows, _rank(row), key=_rank)
        if _rank(row) not in map(_rank, self._rows[at : at + 1]):
            self._rows.insert(at, row if self._keeps_text else row._replace(text=""))
            del self._rows[self._count + 1 :]

    def _next_command(self, node: _Progress) -> SearchAudit:
        return replace(
            self._query,
            since_ms=self._since_ms(),
            after=node.after,
            cursor=node.cursor,
            count=self._count + 1,
        )

    def _accept(self, name: str, page: Mapping[str, str]) -> bool:
        """Merge a reply of a node. Return whether the node has a further page."""
        node = self._nodes[name]
        if node.cursor is None:
            node.newest = int(page.get("newest", node.after))
        if node.newest < node.after:
            # The node has begun a new log.
            node.after, node.oldest_ms, node.is_complete, node.skipped = 0, None, False, []
            return True
        for key in filter(str.isdecimal, page):
            self._merge(_row(name, page[key]))
        if "oldest_ms" in page and not node.is_complete:
            node.oldest_ms = int(page["oldest_ms"])
        skipped = dict.fromkeys((*node.skipped, *page["skipped"].splitlines()))
        node.skipped = list(skipped)[: _SKIPPED_MAX + 1]
        node.has_log_failed = page["has_log_failed"] == "true"
        node.limit = _limit(page, self._query.text)
        node.cursor = page["cursor"] or None
        if node.cursor is None:
            node.after, node.is_complete = node.newest, True
        return node.cursor is not None


def shown_time(time_ms: int) -> str:
    """Return a Unix time as local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_ms // 1000))


def _rank(row: AuditRow) -> tuple[int, str, int]:
    return -row.time_ms, row.node, -row.number


def _word(text: str) -> str:
    is_word = text and text.isprintable() and " " not in text and '"' not in text
    return text if is_word else quote(text)


async def _execute(node: AuditNode, command: SearchAudit) -> dict[str, str]:
    """Send a command, and wait while the rate limit refuses it."""
    assert node.execute is not None
    call = call_of(command, text_entries)
    for seconds in _PAUSES_SECONDS:
        with suppress(RateLimitedError):
            return await node.execute(call)
        await asyncio.sleep(seconds)
    return await node.execute(call)


def _row(node: str, text: str) -> AuditRow:
    record = json.loads(text)
    details, opcode, kind = record["details"], record["opcode"], record["event_type"]
    user, address = record["username"] or "", record["peer"] or ""
    host, _, port = address.rpartition(":")
    host = host if host and port.isdecimal() else address
    status, code = record["status"], record["error_code"] or ""
    if kind == "audit_events_suppressed":
        # It is shown as the events that it counts.
        user, opcode, code = details["username"], details["opcode"], details["error_code"]
        address = host = details.get("host", "")
        status, details = "error" if code else "ok", {"count": details["count"]}
    if details.get("username") == user:
        del details["username"]
    if status == "ok" and (opcode == "RUNTIME" or "slow_command" in {kind, opcode}):
        # These have that status also if they are about a failure.
        status = ""
    event = kind if opcode == "RUNTIME" else f"slow {opcode}" if kind == "slow_command" else opcode
    result = f"{details.pop('result', status)} {code}".rstrip()
    shown = " ".join(f"{name}={_word(value)}" for name, value in details.items())
    user, host, event, result = map(intern, (user, host, event, result))
    time_ms, number = record["timestamp_ms"], record["sequence"]
    return AuditRow(time_ms, node, number, user, address, host, event, result, shown, text)


def _failure(node: _Progress) -> str:
    what = "not searched" if node.oldest_ms is None else "the search failed"
    what = "newer records are not searched" if node.is_complete else what
    return f"{what}: {node.failure}" if node.failure else ""


def _period(node: _Progress, since_ms: int) -> str:
    if node.oldest_ms is None:
        state = "the log is empty" if node.is_complete else "not searched yet"
        return "" if node.failure else state
    if not node.is_complete:
        return f"searched only back to {shown_time(node.oldest_ms)}"
    return f"the log begins at {shown_time(node.oldest_ms)}" if node.oldest_ms >= since_ms else ""


def _skipped(node: _Progress) -> str:
    parts = node.skipped[:_SKIPPED_MAX] + ["further parts"] * (len(node.skipped) > _SKIPPED_MAX)
    parts += ["the newest events, since the log cannot be written"] * node.has_log_failed
    return f"not searched: {'; '.join(parts)}" if parts else ""


def _limit(page: Mapping[str, str], text: str) -> str:
    parts = [] if "key" in page else [_OUTDATED]
    if page["is_audited_key"] != "true" and (key := page.get("key", "" if "=" in text else text)):
        key = json.dumps(key, ensure_ascii=False)
        parts += [f"writes to a key {key} are not recorded: no pattern of --audit-keys covers it"]
    return "; ".join(parts)


def _listed(names: Iterable[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last
