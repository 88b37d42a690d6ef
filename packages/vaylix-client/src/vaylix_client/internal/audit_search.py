"""Searches the audit logs of several nodes, for the shell and the console.

It merges the records by their time, and says what was and was not searched.
"""

from __future__ import annotations

import asyncio
import json
import time
from dataclasses import dataclass, field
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


class AuditNode(NamedTuple):
    """A node to search, with its reply to HEALTH. If `failure` gives a reason, it is not asked."""

    name: str
    health: Mapping[str, str]
    execute: Callable[[Call[dict[str, str]]], Awaitable[dict[str, str]]] | None
    failure: str = ""


class AuditRow(NamedTuple):
    """A record of a node; `text` is its JSON. No field is escaped for a terminal.

    `event` is the command, or the type of an event of the server itself. `details` lacks what the
    other fields show.
    """

    time_ms: int
    node: str
    number: int
    user: str | None
    address: str | None
    event: str
    result: str
    details: Mapping[str, str]
    text: str

    @property
    def host(self) -> str | None:
        """The address without its port."""
        host, _, port = (self.address or "").rpartition(":")
        return host if host and port.isdecimal() else self.address


@dataclass(slots=True)
class _Progress:
    """How far the log of one node is searched."""

    cursor: str | None = None
    # The newest record of the last complete run, and that of the present run.
    after: int = 0
    newest: int = 0
    oldest_ms: int | None = None
    is_complete: bool = False
    is_audited_key: bool = True
    has_log_failed: bool = False
    failure: str = ""
    skipped: list[str] = field(default_factory=list)


class AuditSearch:
    """One search for the conditions of `query`, which keeps the newest `count` rows."""

    def __init__(self, query: SearchAudit, count: int) -> None:
        self._query, self._count = query, count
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
        for remark in (_failure, lambda node: _period(node, since_ms), _skipped, self._coverage):
            notes += _grouped({name: remark(node) for name, node in self._nodes.items()})
        if self._is_on_engine:
            notes.append("Other servers of the data engine are searched only if the URL names them")
        return Report(summary, rows, notes)

    def _since_ms(self) -> int:
        """Return the time before which no record can become a row."""
        is_full = len(self._rows) > self._count
        return self._rows[self._count - 1].time_ms if is_full else self._query.since_ms

    def _coverage(self, node: _Progress) -> str:
        if node.is_audited_key or not (self._query.text or self._query.is_key):
            return ""
        key = json.dumps(self._query.text, ensure_ascii=False)
        return f"writes to a key {key} are not recorded: no pattern of --audit-keys covers it"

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

    def _merge(self, rows: Iterable[AuditRow]) -> None:
        found = {(row.time_ms, row.node, row.number): row for row in (*self._rows, *rows)}
        self._rows = [found[key] for key in sorted(found, reverse=True)[: self._count + 1]]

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
        self._merge(_row(name, page[key]) for key in page if key.isdecimal())
        if "oldest_ms" in page and not node.is_complete:
            node.oldest_ms = int(page["oldest_ms"])
        skipped = dict.fromkeys((*node.skipped, *page["skipped"].splitlines()))
        node.skipped = list(skipped)[: _SKIPPED_MAX + 1]
        node.is_audited_key = page["is_audited_key"] == "true"
        node.has_log_failed = page["has_log_failed"] == "true"
        node.cursor = page["cursor"] or None
        if node.cursor is None:
            node.after, node.is_complete = node.newest, True
        return node.cursor is not None


def shown_time(time_ms: int) -> str:
    """Return a Unix time as local date and time."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_ms // 1000))


def shown_details(row: AuditRow) -> str:
    """Return the details as `name=value`. A value that is not one printable word is quoted."""
    return " ".join(f"{name}={_word(text)}" for name, text in row.details.items())


def _word(text: str) -> str:
    is_word = text and text.isprintable() and " " not in text and '"' not in text
    return text if is_word else quote(text)


async def _execute(node: AuditNode, command: SearchAudit) -> dict[str, str]:
    """Send a command, and wait while the rate limit refuses it."""
    assert node.execute is not None
    call = call_of(command, text_entries)
    for seconds in _PAUSES_SECONDS:
        try:
            return await node.execute(call)
        except ClientError as error:
            # A client also refuses an extension if the rate limit has refused its probe for them.
            is_unlisted = error.code == ErrorCode.UNSUPPORTED_BY_TRANSPORT.code
            if not (is_unlisted or isinstance(error, RateLimitedError)):
                raise
        await asyncio.sleep(seconds)
    return await node.execute(call)


def _row(node: str, text: str) -> AuditRow:
    record = json.loads(text)
    details, opcode, kind = record["details"], record["opcode"], record["event_type"]
    if kind == "audit_events_suppressed":
        # It is shown as the events that it counts.
        opcode, code, host = (
            details.pop("opcode"),
            details.pop("error_code"),
            details.pop("host", ""),
        )
        record["username"], record["peer"] = (
            details["username"] or None,
            f"[{host}]" if ":" in host else host,
        )
        record["status"], record["error_code"] = "error" if code else "ok", code
        details = {"omitted": details["count"]}
    if details.get("username") == record["username"]:
        details.pop("username", None)
    event = kind if opcode == "RUNTIME" else f"slow {opcode}" if kind == "slow_command" else opcode
    result = f"{details.pop('result', record['status'])} {record['error_code'] or ''}".rstrip()
    number, user, address = record["sequence"], record["username"], record["peer"]
    return AuditRow(
        record["timestamp_ms"], node, number, user, address, event, result, details, text
    )


def _failure(node: _Progress) -> str:
    if not node.failure:
        return ""
    if node.is_complete:
        return f"newer records are not searched: {node.failure}"
    return f"{'not searched' if node.oldest_ms is None else 'the search failed'}: {node.failure}"


def _period(node: _Progress, since_ms: int) -> str:
    if node.oldest_ms is None:
        return (
            "" if node.failure else "the log is empty" if node.is_complete else "not searched yet"
        )
    if not node.is_complete:
        return f"searched only back to {shown_time(node.oldest_ms)}"
    return f"the log begins at {shown_time(node.oldest_ms)}" if node.oldest_ms >= since_ms else ""


def _skipped(node: _Progress) -> str:
    parts = node.skipped[:_SKIPPED_MAX] + ["further parts"] * (len(node.skipped) > _SKIPPED_MAX)
    parts += ["the newest events, since the log cannot be written"] * node.has_log_failed
    return f"not searched: {'; '.join(parts)}" if parts else ""


def _listed(names: Iterable[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last
