"""The clients screen: the connections of all nodes, or their recent slow commands."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, ClassVar, Final

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_client.reports import ClientRow, SlowRow, clients_report, slow_report
from vaylix_tui.facts.text import duration, milliseconds, number, rate, size
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


# A narrow terminal drops columns from the right.
_CLIENTS: Final = "REQ/S NAME USER PORT NODE ID ADDRESS LAST REQUESTS AGE IDLE UNREAD"
_SLOW: Final = "TIME TOOK COMMAND KEY BATCH NAME NODE USER PORT ADDRESS"
_FIGURES: Final = frozenset(("REQ/S", "REQUESTS", "AGE", "IDLE", "UNREAD", "TOOK", "BATCH"))


class ClientsScreen(TableScreen):
    """Shows the busiest connection first, or the newest slow command."""

    title_text = "Clients"
    extension = "show_clients"
    _is_polled = True
    acts: ClassVar = (
        Action("enter", "Details", "Show all fields of the row", "open"),
        Action("s", "Slow/clients", "Switch between slow commands and connections", "switch"),
        Action("d", "Close", "Close the connection", "close", "admin", changes=True),
    )
    columns: ClassVar = ()

    def __init__(self) -> None:
        super().__init__()
        self._shows_slow = False
        self._listed: dict[str, ClientRow | SlowRow] = {}

    async def load(self) -> None:
        """List the connections or the slow commands of all nodes."""
        shows_slow = self._shows_slow
        replies = await self._ask_all(Client.show_slow() if shows_slow else Client.show_clients())
        if shows_slow != self._shows_slow:
            return
        report = slow_report(replies) if shows_slow else clients_report(replies)
        self._listed = {f"{each.id} at {each.node}": each for each in report.rows}
        cells = [tuple(cell or "–" for cell in _cells(each)) for each in report.rows]
        self.rows.columns = tuple(self._columns(_SLOW if shows_slow else _CLIENTS, cells))
        self.rows.fill(map(Row, self._listed, cells))
        hint = "Rates cover the last 5 to 10 s."
        if shows_slow:
            hint = "A command is slow from --slow-command-threshold-ms on."
        self.caption(report.summary, "\n".join(report.notes) or hint)

    def _columns(self, titles: str, cells: Sequence[Sequence[str]]) -> Iterator[Column]:
        """Fit the columns to their cells. A name that a client chooses cannot displace others."""
        for title, *texts in zip(titles.split(), *cells, strict=True):
            width = max(map(len, (title, *texts)))
            if title in {"KEY", "NAME", "USER"}:
                width = min(width, self.app.size.width // 5)
            yield Column(title, width, is_right=title in _FIGURES)

    def on_screen_suspend(self) -> None:
        """Begin with the connections again, unless only a dialog covers the screen."""
        self._shows_slow &= self in self.app.screen_stack

    def do_switch(self) -> None:
        """Show the other list."""
        self.choose(shows_slow=not self._shows_slow)

    def choose(self, *, shows_slow: bool) -> None:
        """Choose the list, also before the screen is opened."""
        self._shows_slow = shows_slow
        if self.is_attached and self.is_active:
            self.rows.fill(())
            self.do_now()

    def do_open(self) -> None:
        """Show the selected row in full."""
        if row := self._listed.get(self.rows.selected or ""):
            fields = row._asdict().items()
            text = "".join(f"{key:21}{value}\n" for key, value in fields if value is not None)
            kind = "connection" if isinstance(row, ClientRow) else "slow command"
            self.console.read(f"{kind} {self.rows.selected}", text)

    def do_close(self) -> None:
        """Close the selected connection at its node, after a confirmation."""
        if not self._may_act_on_selection():
            return
        row = self._listed.get(self.rows.selected or "")
        if isinstance(row, ClientRow) and (node := self.console.fleet.cluster.find(row.node)):
            title = f"Close connection {row.id} at {node.name}"
            self.console.operations.change(vtp.CloseClient(row.id), title, node)
        else:
            self.console.say("Select a connection first")


def _cells(row: ClientRow | SlowRow) -> tuple[str | None, ...]:
    if isinstance(row, SlowRow):
        when = time.strftime("%m-%d %H:%M:%S", time.localtime(row.time_ms / 1000))
        what = (when, milliseconds(row.duration_ms), row.command, row.key, number(row.requests))
        return *what, row.name, row.node, row.user, row.port, row.address
    times, unread = (row.age_seconds, row.idle_seconds), row.unread_bytes
    return (
        rate(row.requests_per_second),
        *(row.name, row.user, row.port, row.node, str(row.id), row.address, row.last_command),
        number(row.requests),
        *(None if seconds is None else duration(int(seconds)) for seconds in times),
        size(unread) if unread and unread >= 10_000 else number(unread),
    )
