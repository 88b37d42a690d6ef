"""The audit screen: searches the audit logs of all nodes, and follows them."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from vaylix_client.errors import ServerError
from vaylix_client.internal.audit_search import AuditNode, AuditSearch, shown_time
from vaylix_protocol import SearchAudit
from vaylix_tui.facts.text import Grade, fit, number
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import DIM, GRADES, line, wrapped
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_client.internal.audit_search import AuditRow
    from vaylix_tui.screens.base import ScreenContext


_COUNT_FIRST: Final = 200
_COUNT_MAX: Final = 6400
# A poll for new records ends before its progress would be shown.
_PROGRESS_AFTER_SECONDS: Final = 0.5
_NOTES_MAX: Final = 3
_DETAIL_LINES_MAX: Final = 3
_WIDE_FROM: Final = 110


class Query(NamedTuple):
    """What the user searches for: the first fields of `SearchAudit`."""

    text: str = ""
    is_key: bool = False
    user: str | None = None

    @property
    def title(self) -> str:
        """The title of its records."""
        if self.user is not None:
            return f"Records of the user {self.user}"
        if self.is_key:
            return f"Changes of the key {self.text}"
        return f'Records with "{self.text}"' if self.text else "Audit logs"


def open_records(console: ScreenContext, query: Query, *, back: str) -> None:
    """Show the records of a query. Escape then returns to the screen with the title `back`."""
    screen = next(each for each in console.tabs.values() if isinstance(each, AuditScreen))
    screen.choose(query, back=back)
    console.open_tab_by_title(screen.title_text)


class AuditScreen(TableScreen):
    """Shows the newest record first. The servers search, and each poll adds their new records."""

    title_text = "Audit"
    _is_polled = True
    acts: ClassVar = (
        Action("enter", "Record", "Show the whole record", "open", "admin"),
        Action("slash", "Search", "Search the audit logs of all nodes", "search", "admin"),
        Action("o", "Older", "List twice as many records", "older", "admin"),
        Action("L", "Logins", "Show or hide successful logins", "logins", "admin"),
        Action("n", "Notes", "Show what was and was not searched", "notes", "admin"),
        Action("r", "", "Refresh now, or continue a stopped search", "resume"),
    )
    columns: ClassVar = ()

    def __init__(self) -> None:
        super().__init__()
        self._with_logins = False
        # By node. A poll repeats no refused request, since the server counts and audits each one.
        self._refusals: dict[str, str] = {}
        self.choose(Query())

    def choose(self, query: Query, *, back: str = "") -> None:
        """Begin a search, also before the screen is opened."""
        self._query, self._back_title = query, back
        self._listed: dict[str, AuditRow] = {}
        self._restart(_COUNT_FIRST)

    def _restart(self, count: int) -> None:
        self._search = AuditSearch(SearchAudit(*self._query, self._with_logins), count)
        self._count, self._searched_count = count, 0
        self._shows_progress, self._is_stopped = True, False
        if self.is_attached and self.is_active:
            self.do_now()

    def do_now(self) -> None:
        """Continue the search, also at the nodes that have refused it."""
        self._cancel_load()
        self._refusals = {}
        super().do_now()

    def on_screen_suspend(self) -> None:
        """Send nothing while another screen or a dialog is shown."""
        self._cancel_load()

    async def load(self) -> None:
        """Continue the search; once it is complete, fetch the new records."""
        if not self.console.fleet.rights.allow("admin"):
            self._listed = {}
            self._draw()
            self.caption("The audit logs need the admin permission", "l logs in as another user.")
            return
        started_at, search = time.monotonic(), self._search

        def advance(count: int) -> None:
            self._searched_count += count
            self._shows_progress |= time.monotonic() - started_at > _PROGRESS_AFTER_SECONDS
            if self._shows_progress:
                self._show()

        if self._shows_progress or self._is_stopped:
            self._show()
        if self._is_stopped:
            return
        await search.run(list(self._audit_nodes()), advance)
        for name, error in search.errors.items():
            if isinstance(error, ServerError) and not error.retryable:
                self._refusals[name] = f"{error.message} ({error.code})"
        self._shows_progress, self._searched_count, self.read_at = False, 0, time.time()
        self._show()

    def _audit_nodes(self) -> Iterator[AuditNode]:
        cluster, ask = self.console.fleet.cluster, self.console.runner.ask
        for node in cluster.nodes:
            refusal = self._refusals.get(node.name, "")
            failure = refusal if node.answers else node.failure or "no answer"
            yield AuditNode(node.name, node.health, partial(ask, node.address), failure)
        for name in sorted({*cluster.members} - {node.name for node in cluster.nodes}):
            yield AuditNode(name, {}, None, "this console does not poll it")

    def _show(self) -> None:
        report, width = self._search.report(), self.app.size.width
        # A search for older records begins with the newest again; the cursor must keep its row.
        if not self._shows_progress or len(report.rows) >= len(self._listed):
            self._listed = {f"{row.number} of {row.node}": row for row in report.rows}
        self._draw()
        state = "following"
        if self._is_stopped:
            state = "stopped; r continues"
        elif self._shows_progress:
            state = f"{number(self._searched_count)} searched; esc stops"
        hides_logins = not (self._with_logins or self._query.is_key)
        summary = report.summary + " Successful logins are hidden." * hides_logins
        # Every log begins at some time, so the other notes matter more.
        notes = sorted(report.notes, key=lambda note: ": the log begins at " in note)
        if len(notes) > _NOTES_MAX:
            notes[_NOTES_MAX - 1 :] = [f"n shows {len(notes) - _NOTES_MAX + 1} more notes"]
        lines = (fit(each, 2 * width - 20) for each in (summary, *notes))
        self.caption(f"{fit(self._query.title, width)} · {state}", "\n".join(lines))

    def _draw(self) -> None:
        rows, width = self._listed.values(), self.app.size.width
        is_wide = width >= _WIDE_FROM

        def fitted(title: str, texts: set[str], width_max: int) -> int:
            return min(width_max, max(map(len, (title, *texts))))

        node_width = fitted("NODE", {row.node for row in rows}, width // 9)
        event_width = fitted("EVENT", {row.event for row in rows}, width // 5)
        has_one_node = len(self.console.fleet.cluster.nodes) == 1
        self.rows.columns = (
            Column("TIME", 19 if is_wide else 14),
            Column(
                "NODE", node_width, screen_width_min=_WIDE_FROM * has_one_node, is_identifier=True
            ),
            Column("USER", fitted("USER", {row.user for row in rows}, width // 9)),
            Column("FROM", 15, screen_width_min=_WIDE_FROM),
            Column("EVENT", event_width),
            Column("DETAILS"),
        )
        self.rows.fill(
            _row(key, row, event_width, has_year=is_wide) for key, row in self._listed.items()
        )
        self.on_moved()

    def on_moved(self) -> None:
        """Show what the columns leave out of the selected record."""
        parts = []
        if row := self._listed.get(self.rows.selected or ""):
            who = f"{row.user or 'a client'} from {row.address}"
            who = who if row.address else row.user or "the server"
            parts = [
                line(
                    (f" {shown_time(row.time_ms)} at {row.node}, {who}: {row.result or '–'}", DIM)
                ),
                line(f" {row.event} {fit(row.details, self.app.size.width)}"),
            ]
        self.detail(wrapped(parts, self.app.size.width)[:_DETAIL_LINES_MAX])

    def on_resize(self) -> None:
        """Fit the columns to the new size. Textual also calls the handler of the base class."""
        self._draw()

    def do_search(self) -> None:
        """Prompt for a text to search for."""
        hint = "a part of a key, user, address or command; case matters"
        self.prompt.open("/", self._query.text, lambda text: self.choose(Query(text)), hint=hint)

    def do_older(self) -> None:
        """Search again, for more records."""
        if len(self._listed) < self._count:
            self.console.say("All records that were found are listed")
        elif self._count >= _COUNT_MAX:
            self.console.say("The list is full; / narrows it, and vaylix-client has report audit")
        else:
            self._restart(2 * self._count)

    def do_logins(self) -> None:
        """Show or hide successful logins."""
        self._with_logins = not self._with_logins
        self.choose(self._query, back=self._back_title)

    def do_notes(self) -> None:
        """Show all notes of the search."""
        report = self._search.report()
        self.console.read(self._query.title, "\n".join((report.summary, "", *report.notes)))

    def do_resume(self) -> None:
        """Continue a stopped search."""
        self._is_stopped = False
        self.do_now()

    def do_back(self) -> None:
        """Stop a long search, end a search, or go back."""
        back, is_running = self._back_title, self._loader and not self._loader.is_finished
        if self._shows_progress and is_running and not self._is_stopped:
            self._is_stopped = True
            self.do_now()
        elif self._query == Query():
            super().do_back()
        else:
            self.choose(Query())
            self.console.open_tab_by_title(back)

    def do_open(self) -> None:
        """Show the whole record."""
        if row := self._listed.get(self.rows.selected or ""):
            self.console.read_value(f"record {self.rows.selected}", row.text.encode())


def _row(key: str, row: AuditRow, event_width: int, *, has_year: bool) -> Row:
    when, event, details = shown_time(row.time_ms), row.event, row.details
    # Only the ending distinguishes such events as CLUSTER_MAINTENANCE_ON from their opposites.
    start, joint, end = event.rpartition("_")
    if end in {"ON", "OFF"}:
        event = fit(start, event_width - len(joint + end)) + joint + end
    style = ""
    if row.result not in {"", "ok", "applied"}:
        details, style = f"{row.result} {details}", GRADES[Grade.WARNING]
    cells = (
        when if has_year else when.partition("-")[2],
        row.node,
        row.user or "–",
        row.host or "–",
        event,
        (details, style),
    )
    return Row(key, cells)
