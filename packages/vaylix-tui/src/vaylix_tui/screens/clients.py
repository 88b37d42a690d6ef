"""The clients screen, which lists and closes the connections of a node."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_tui.facts.listings import client_fields
from vaylix_tui.facts.node import as_number
from vaylix_tui.facts.text import counted, duration, number, size
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts


# The three figures, the gaps and the margins.
_FIXED_WIDTH: Final = 36


def _columns(screen_width: int, id_width: int = 2, address_width: int = 7) -> tuple[Column, ...]:
    """Return columns in which user and command share the space that the others leave."""
    shared = min(64, max(16, screen_width - _FIXED_WIDTH - id_width - address_width))
    return (
        Column("ID", id_width),
        Column("USER", shared // 2),
        Column("ADDRESS", address_width),
        Column("AGE", 7, is_right=True),
        Column("IDLE", 7, is_right=True),
        Column("LAST", shared - shared // 2),
        Column("UNREAD", 8, is_right=True),
    )


class ClientsScreen(TableScreen):
    """Shows the oldest connection first."""

    title_text = "Clients"
    extension = "show_clients"
    acts: ClassVar = (
        Action("enter", "Client", "Show all fields of the connection", "open"),
        Action("d", "Close", "Close the connection", "close", "admin", changes=True),
    )
    columns: ClassVar = _columns(80)

    def __init__(self) -> None:
        super().__init__()
        self._clients: dict[str, dict[str, str]] = {}
        self._widths: tuple[int, ...] = ()
        # Each node numbers its connections, so a row is valid only at the node that listed it.
        self._listed_by: NodeFacts | None = None

    async def load(self) -> None:
        """List the connections of the selected node."""
        node = self.node
        listed = await self.ask(node, Client.show_clients())
        if node is None or listed is None:
            self.rows.fill(())
            return
        more = as_number(listed.pop("more", None)) or 0
        self._listed_by = node
        self._clients = {key: client_fields(text) for key, text in listed.items()}
        self.rows.fill(_row(key, fields) for key, fields in self._clients.items())
        addresses = (fields.get("address", "") for fields in self._clients.values())
        self._widths = (max(map(len, ("ID", *listed))), max(map(len, ("ADDRESS", *addresses))))
        self.show_facts(self.console.fleet.cluster)
        omitted = f", {number(more)} not listed" if more else ""
        self.caption(
            f"{counted(len(listed) + more, 'connection')} at {node.name}{omitted}",
            "r refreshes. For another node, select it on screen 1.",
        )

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Fit the columns to the terminal."""
        super().show_facts(cluster)
        self.rows.columns = _columns(self.app.size.width, *self._widths)

    def do_open(self) -> None:
        """Show the selected connection in full."""
        if fields := self._clients.get(self.rows.selected or ""):
            text = "".join(f"{name:9}{value}\n" for name, value in fields.items())
            self.console.read(f"connection {self.rows.selected}", text)

    def do_close(self) -> None:
        """Close the selected connection, after a confirmation."""
        selected, node = as_number(self.rows.selected), self._listed_by
        if selected is not None and node is not None:
            title = f"Close connection {selected} at {node.name}"
            self.console.operations.change(vtp.CloseClient(selected), title, node)


def _row(key: str, fields: Mapping[str, str]) -> Row:
    age, idle, unread = (
        as_number(fields.get(name, "").partition(".")[0]) for name in ("age", "idle", "waiting")
    )
    cells = (
        key,
        fields.get("user", "–"),
        fields.get("address", "–"),
        "–" if age is None else duration(age),
        "–" if idle is None else duration(idle),
        fields.get("last", "–"),
        size(unread) if unread and unread >= 10_000 else number(unread),
    )
    return Row(key, cells)
