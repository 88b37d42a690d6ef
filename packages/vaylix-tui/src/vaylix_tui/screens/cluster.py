"""The first screen: whether the cluster is well, and what may still fail."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from vaylix_tui.screens.acts import Act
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
    """Verdict, nodes, figures, journal; and the facts of the selected node where there is room."""

    title_text = "Cluster"
    acts: ClassVar = (
        Act("enter", "Node", "Show the details of the node", "open"),
        Act(
            "m", "Maint.", "Begin or end maintenance on the node", "maintain", "admin", changes=True
        ),
        Act("p", "Promote", "Make the node the leader", "promote", "admin", changes=True),
        Act(
            "b",
            "Backup",
            "Write a backup at the node, and verify it",
            "back_up",
            "backup",
            changes=True,
        ),
    )

    @property
    def all_acts(self) -> tuple[Act, ...]:
        """What the user may do here; a server that stands alone cannot be promoted."""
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
        # Verdict, nodes and the lines at the edge stay; the rest gets what is left.
        room = max(1, height - (6 if self.has_class("tight") else 9))
        self.rows.styles.height = min(len(rows), room) + 1
        left = room - len(rows)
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
            news = journal_lines(fleet.journal.lines, max(0, height - 1))
            below.show(beside(graphs, [line(), *news], width // 2 + 2))
            return
        graphs = trend_lines(fleet.history, width) if height > _TRENDS_HEIGHT else []
        room = max(0, height - len(graphs) - 1)
        below.show([*graphs, line(), *journal_lines(fleet.journal.lines, room)])

    def _detail(self, node: NodeFacts, width: int, height: int) -> list[Text]:
        sections = node_sections(node, self.console.info_of(node))
        return detail_lines(node.name, sections, width, height)

    def on_moved(self) -> None:
        """Show the facts of the node under the cursor."""
        self.refresh_all()

    def do_open(self) -> None:
        """Show all facts of the node."""
        self.console.show_node()

    def do_maintain(self) -> None:
        """Begin or end maintenance."""
        self.console.operations.maintain()

    def do_promote(self) -> None:
        """Make the node the leader."""
        self.console.operations.promote()

    def do_back_up(self) -> None:
        """Write and verify a backup."""
        self.console.operations.back_up()
