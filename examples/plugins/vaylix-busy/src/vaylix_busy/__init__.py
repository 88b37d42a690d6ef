"""A panel that lists the connections of the selected node, and closes one of them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import CloseClient, Entries, ShowClients
from vaylix_tui import Action, Column, Panel, Row, TableScreen, hookimpl

if TYPE_CHECKING:
    from vaylix_tui import PanelContext


class BusyScreen(TableScreen):
    """One row for each connection."""

    title_text = "Busy"
    extension = "show_clients"
    acts = (Action("d", "Close", "Close the connection", "close", "admin", changes=True),)
    columns = (Column("ID", 6), Column("CONNECTION"))

    def __init__(self, context: PanelContext) -> None:
        super().__init__()
        # Names with an underscore may be taken by Textual.
        self.vaylix = context

    async def load(self) -> None:
        """Fill the table; the console calls this when the screen is opened, and for `r`."""
        reply = await self.vaylix.run(ShowClients(), "Show clients")
        if isinstance(reply, Entries):
            rows = [(number.decode(), text.decode()) for number, text in reply.pairs]
            self.rows.fill(Row(number, (number, text)) for number, text in rows)
            self.caption(f"{len(rows)} connections")

    def do_close(self) -> None:
        """Close the selected connection."""
        if self.rows.selected is not None:
            self.vaylix.work(self._close(int(self.rows.selected)))

    async def _close(self, number: int) -> None:
        # The console asks for the confirmation that this command needs.
        if await self.vaylix.run(CloseClient(number), f"Close connection {number}") is not None:
            await self.load()


@hookimpl
def vaylix_tui_panels() -> list[Panel]:
    """Return the panels of this distribution."""
    return [Panel(name="busy", screen=BusyScreen, permission="admin")]
