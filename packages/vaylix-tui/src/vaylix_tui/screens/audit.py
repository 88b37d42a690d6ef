"""The audit screen, which tails the audit log."""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING, ClassVar, Final

from vaylix_client import Client
from vaylix_tui.facts.listings import AuditLine, audit_line
from vaylix_tui.facts.text import Grade, counted
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.cluster_view import clock
from vaylix_tui.widgets.lines import GRADES, line
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from vaylix_tui.facts.cluster import ClusterFacts


_LINES_MAX: Final = 2000
_FIRST: Final = 200


class AuditScreen(TableScreen):
    """Shows the newest record first. Each node has its own log."""

    title_text = "Audit"
    extension = "show_audit"
    acts: ClassVar = (Action("enter", "Record", "Show the whole record", "open"),)
    columns: ClassVar = (
        Column("TIME", 8),
        Column("USER", 8),
        Column("FROM", 13, screen_width_min=100),
        Column("EVENT", 19),
        Column("RESULT", 13),
        Column("DETAILS"),
    )

    def __init__(self) -> None:
        super().__init__()
        self._lines: deque[AuditLine] = deque(maxlen=_LINES_MAX)
        self._texts: dict[str, str] = {}
        self._address = ""
        self._asked_at = 0.0

    async def load(self) -> None:
        """Fetch new records from the selected node."""
        node = self.node
        if node is None:
            return
        if node.address != self._address:
            self._lines.clear()
            self._address = node.address
        last = self._lines[0].number if self._lines else None
        self._asked_at = time.monotonic()
        listed = await self.ask(node, Client.show_audit(after=last, count=_FIRST))
        if listed is None or node.address != self._address:
            return
        for each in sorted(listed, key=int):
            # Two loads may overlap.
            if not self._lines or int(each) > self._lines[0].number:
                self._lines.appendleft(audit_line(each, listed[each]))
        self._texts |= listed
        self._texts = {str(each.number): self._texts[str(each.number)] for each in self._lines}
        self.rows.fill(_row(each) for each in self._lines)
        newest = self._lines[0].number if self._lines else 0
        self.caption(
            f"Audit log of {node.name}, {counted(newest, 'record')}",
            "Following; newest first. For another node, select it on screen 1.",
        )

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Tail the log while the screen is visible."""
        super().show_facts(cluster)
        fleet = self.console.fleet
        is_due = time.monotonic() - self._asked_at >= fleet.interval_seconds
        is_idle = self._loader is None or self._loader.is_finished
        is_following = self._lines and fleet.paused_at is None and fleet.cluster.answering
        if self.is_current and is_due and is_idle and is_following:
            self.do_now()

    def do_open(self) -> None:
        """Show the whole record."""
        text = self._texts.get(self.rows.selected or "")
        if text is not None:
            self.console.read_value(f"record {self.rows.selected}", text.encode())


def _row(each: AuditLine) -> Row:
    grade = Grade.BAD if each.result.startswith("error") else Grade.GOOD
    cells = (
        "–" if each.time is None else clock(each.time),
        each.user,
        # The port is in the record.
        each.peer.rpartition(":")[0] or each.peer,
        each.what,
        (each.result, GRADES[grade] if grade is Grade.BAD else ""),
        line(each.details).plain,
    )
    return Row(str(each.number), cells)
