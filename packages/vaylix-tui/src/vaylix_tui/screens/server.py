"""INFO of all nodes side by side: whether they differ."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, ClassVar

from vaylix_client import Client
from vaylix_tui.facts.listings import compare
from vaylix_tui.facts.text import Grade
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import GRADES
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_tui.facts.cluster import ClusterFacts


_NAME_WIDTH_MAX = 54


class ServerScreen(TableScreen):
    """A column for each node; fields that should be equal and are not are marked."""

    title_text = "Server"
    acts: ClassVar = (
        Action("enter", "Field", "Show the whole name and values of the field", "open"),
        Action("d", "Differences", "Toggle between differences and all fields", "differences"),
    )
    columns: ClassVar = (Column("INFO", 40), Column("", 16))

    def __init__(self) -> None:
        super().__init__()
        self._compared: list[tuple[str, tuple[str, ...], bool]] = []
        self._names: list[str] = []
        self._shows_all = True

    async def load(self) -> None:
        """Fetch INFO from all nodes concurrently."""
        nodes = self.console.fleet.cluster.answering
        answers = await asyncio.gather(*(self.ask(node, Client.info()) for node in nodes))
        infos: list[Mapping[str, str]] = [answer or {} for answer in answers]
        if not any(infos):
            return
        self._names = [node.name for node in nodes]
        self._compared = compare(infos)
        self._fill()

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Share the width between the names of the fields and the nodes."""
        super().show_facts(cluster)
        available, count = self.app.size.width - 2, max(1, len(self._names))
        width = max(24, min(_NAME_WIDTH_MAX, available - 11 * count))
        node_width = max(8, (available - width) // count - 2)
        self.rows.columns = (
            Column("INFO", width),
            *(Column(name, node_width) for name in self._names),
        )

    def do_open(self) -> None:
        """Show the selected field in full."""
        for name, values, _ in self._compared:
            if name == self.rows.selected:
                pairs = zip(self._names, values, strict=True)
                self.console.read(
                    name, "\n".join([*(f"{node}: {value}" for node, value in pairs), ""])
                )

    def _fill(self) -> None:
        self.refresh_all()
        count = sum(differs for *_, differs in self._compared)
        self.caption(
            f"INFO: {count} of {len(self._compared)} fields differ unexpectedly",
            "A dash is a field that the node does not report. # is a secret's fingerprint.",
        )
        self.rows.empty_text = "No unexpected differences."
        self.rows.fill(
            _row(name, values, differs=differs)
            for name, values, differs in self._compared
            if self._shows_all or differs
        )

    def do_differences(self) -> None:
        """Show what differs, or everything."""
        self._shows_all = not self._shows_all
        self._fill()


def _row(name: str, values: tuple[str, ...], *, differs: bool) -> Row:
    sign = f"{Grade.WARNING.sign} " if differs else "  "
    style = GRADES[Grade.WARNING] if differs else ""
    return Row(name, ((f"{sign}{name}", style), *values))
