"""The first screen: cluster health and fault tolerance."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.base import ConsoleScreen
from vaylix_tui.widgets.cluster_view import (
    NODE_COLUMNS,
    detail_lines,
    journal_lines,
    node_rows,
    node_sections,
    trend_lines,
    verdict_lines,
)
from vaylix_tui.widgets.lines import Lines, beside, line
from vaylix_tui.widgets.rows import Rows

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rich.text import Text
    from textual.widget import Widget

    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts

__all__ = ["ClusterScreen"]

_TRENDS_HEIGHT = 8
_WIDE = 110
_DETAIL_HEIGHT_MIN = 10


class ClusterScreen(ConsoleScreen):
    """Verdict, nodes, graphs and journal; on a large terminal also the selected node."""

    title_text = "Cluster"
    acts: ClassVar = (
        Action("enter", "Node", "Show the details of the node", "open"),
        Action(
            "m",
            "Maint.",
            "Begin or end maintenance of the cluster",
            "maintain",
            "admin",
            changes=True,
        ),
        Action(
            "M",
            "",
            "Begin or end maintenance of the node alone",
            "maintain_node",
            "admin",
            changes=True,
        ),
        Action("p", "Promote", "Make the node the leader", "promote", "admin", changes=True),
        Action(
            "b",
            "Backup",
            "Write a backup at the node, and verify it",
            "back_up",
            "backup",
            changes=True,
        ),
    )

    @property
    def all_acts(self) -> tuple[Action, ...]:
        """The actions that this user may use here; a standalone server cannot be promoted."""
        acts = super().all_acts
        if self.console.fleet.cluster.is_cluster:
            return acts
        return tuple(act for act in acts if act.method != "promote")

    def body(self) -> Iterable[Widget]:
        """Return verdict, nodes and the rest."""
        yield Lines(id="verdict")
        yield Rows(NODE_COLUMNS, id="nodes")
        yield Lines(id="below")
        yield Lines(id="detail")

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Show the facts of this moment."""
        width, height = self.app.size
        self.query_one("#verdict", Lines).show(verdict_lines(cluster, width))
        rows = node_rows(cluster)
        self.rows.fill(rows)
        # Header, verdict, nodes and footer always show; the rest shares the remaining height.
        available = max(1, height - (6 if self.has_class("tight") else 9))
        self.rows.styles.height = min(len(rows), available) + 1
        left = available - len(rows)
        is_wide = width >= _WIDE
        detail = left - _TRENDS_HEIGHT - 1 if is_wide else 0
        detail = detail if detail >= _DETAIL_HEIGHT_MIN else 0
        self._show_below(width, left - detail, is_wide=is_wide)
        box = self.query_one("#detail", Lines)
        box.styles.height = detail
        if detail and self.node is not None:
            box.show(self._detail(self.node, width, detail))

    def _show_below(self, width: int, height: int, *, is_wide: bool) -> None:
        fleet = self.console.fleet
        below = self.query_one("#below", Lines)
        below.styles.height = max(0, height)
        if is_wide:
            graphs = trend_lines(fleet.history, width // 2)
            events = journal_lines(fleet.journal.lines, max(0, height - 1))
            below.show(beside(graphs, [line(), *events], width // 2 + 2))
            return
        graphs = trend_lines(fleet.history, width) if height > _TRENDS_HEIGHT else []
        available = max(0, height - len(graphs) - 1)
        below.show([*graphs, line(), *journal_lines(fleet.journal.lines, available)])

    def _detail(self, node: NodeFacts, width: int, height: int) -> list[Text]:
        sections = node_sections(node, self.console.info_of(node))
        return detail_lines(node.name, sections, width, height)

    def on_moved(self) -> None:
        """Show the facts of the node under the cursor."""
        self.refresh_all()

    def do_open(self) -> None:
        """Show the details of the node."""
        self.console.show_node()

    def do_maintain(self) -> None:
        """Begin or end maintenance."""
        self.console.operations.maintain()

    def do_maintain_node(self) -> None:
        """Begin or end maintenance of the selected node."""
        self.console.operations.maintain_node()

    def do_promote(self) -> None:
        """Make the node the leader."""
        self.console.operations.promote()

    def do_back_up(self) -> None:
        """Write and verify a backup."""
        self.console.operations.back_up()
