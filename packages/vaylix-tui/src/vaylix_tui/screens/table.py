"""The base of the screens that show a reply as a table."""

from __future__ import annotations

import time
from abc import abstractmethod
from typing import TYPE_CHECKING, ClassVar, TypeVar

from vaylix_client.errors import ClientError
from vaylix_tui.screens.base import ConsoleScreen
from vaylix_tui.widgets.cluster_view import clock
from vaylix_tui.widgets.lines import DIM, HEAD, Lines, line
from vaylix_tui.widgets.rows import Rows

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from rich.text import Text
    from textual.widget import Widget

    from vaylix_client import Call
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.widgets.rows import Column

__all__ = ["TableScreen"]

T = TypeVar("T")


class TableScreen(ConsoleScreen):
    """A title, a table, and below it what belongs to the selected row.

    `load` fills it when the screen is opened and with `r`.
    """

    columns: ClassVar[Sequence[Column]]
    # The protocol extension that the screen needs, if 0.9 servers lack its command.
    extension: ClassVar[str] = ""
    # The wall-clock time of the last load: the rows do not update by themselves.
    read_at: float | None = None

    def body(self) -> Iterable[Widget]:
        """Return title, table and details."""
        yield Lines(id="title")
        yield Rows(self.columns)
        yield Lines(id="detail")

    @abstractmethod
    async def load(self) -> None:
        """Fetch the rows and show them."""

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Do nothing: the table changes only when it is loaded."""

    def on_screen_resume(self) -> None:
        """Reload the table."""
        super().on_screen_resume()
        self.do_now()

    def do_now(self) -> None:
        """Reload the table."""
        node = self.node
        extensions = (node.health.get("extensions", "") if node else "").split(",")
        if self.extension and node and node.health and self.extension not in extensions:
            name = self.extension.replace("_", " ").upper()
            self.caption(f"{node.name} does not support {name}")
            return
        self.console.work(self.load())

    def caption(self, text: str, more: str = "") -> None:
        """Set the title and the line below it."""
        when = "" if self.read_at is None else f" · as of {clock(self.read_at)}"
        title = line((f" {text}", HEAD), (when, DIM))
        self.query_one("#title", Lines).show([title, line(f"   {more}")])

    def detail(self, lines: Sequence[Text]) -> None:
        """Set the detail pane below the table."""
        box = self.query_one("#detail", Lines)
        box.styles.height = min(len(lines), self.app.size.height // 2 - 3)
        box.show(lines)

    async def ask(self, node: NodeFacts | None, call: Call[T]) -> T | None:
        """Return the result of a call; on failure, `None`, with the error in the title."""
        if node is None:
            return None
        try:
            answer = await self.console.runner.ask(node.address, call)
        except ClientError as error:
            self.caption(f"{node.name} did not answer", f"{error.message} ({error.code})")
            return None
        self.read_at = time.time()
        return answer
