"""The base of the screens that show a reply as a table."""

from __future__ import annotations

import asyncio
import time
from abc import abstractmethod
from types import MappingProxyType
from typing import TYPE_CHECKING, ClassVar, TypeVar

from vaylix_client.errors import ClientError, PermissionDeniedError, ServerError
from vaylix_client.reports import NodeReply
from vaylix_tui.facts.text import Grade
from vaylix_tui.screens.base import ConsoleScreen
from vaylix_tui.widgets.cluster_view import alert_lines, clock
from vaylix_tui.widgets.lines import DIM, HEAD, Lines, Paragraphs, line
from vaylix_tui.widgets.rows import Rows

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from rich.text import Text
    from textual.widget import Widget
    from textual.worker import Worker

    from vaylix_client import Call
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.widgets.rows import Column


T = TypeVar("T")


class TableScreen(ConsoleScreen):
    """A screen with a title, a table, and a pane with the details of the selected row.

    A subclass implements `load`. The console calls it when the screen is opened, when the user
    presses `r`, when the leader changes, and when a node stops or starts answering.
    """

    columns: ClassVar[Sequence[Column]]
    # The command that the screen needs, as HEALTH lists it under `extensions`; empty if all servers
    # have it. If the node lacks it, the title says so, and the table is not loaded.
    extension: ClassVar[str] = ""
    # When the rows were last fetched, in Unix seconds. The title shows it.
    read_at: float | None = None
    # Whether the table is also loaded at each polling interval.
    _is_polled = False
    # Name mangling keeps these apart from the attributes of existing panels.
    __loaded_at = 0.0
    # By address. A poll repeats no denied request, since the server audits each one.
    __denials: Mapping[str, str] = MappingProxyType({})
    _loader: Worker[None] | None = None
    _loaded_from: tuple[str, ...] | None = None

    def body(self) -> Iterable[Widget]:
        """Yield the widgets of the screen: health warning, title, table and detail pane."""
        yield Lines(id="alert")
        yield Paragraphs(id="title")
        yield Rows(self.columns)
        yield Lines(id="detail")

    @abstractmethod
    async def load(self) -> None:
        """Fetch the rows, for example with `ask`, and put them into the table `self.rows`."""

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Ignore a newly polled state of the cluster, since only `load` changes the table."""

    def on_screen_resume(self) -> None:
        """Reload the table. Textual calls this whenever the screen becomes the active one."""
        super().on_screen_resume()
        self.do_now()

    def refresh_all(self) -> None:
        """Redraw, with any warning about the cluster's health.

        Reload the table if the leader or the set of nodes that answer has changed.
        """
        super().refresh_all()
        for alert in self.query("#alert").results(Lines):
            alert.show(alert_lines(self.console.fleet.cluster, self.app.size.width))
        if self.has_parts and self._loaded_from not in {None, self._sources}:
            # It may be waiting for a node that hangs.
            self._cancel_load()
            self.do_now()
        elif self.__is_poll_due:
            self.__start_load()

    @property
    def __is_poll_due(self) -> bool:
        fleet = self.console.fleet
        if not (self._is_polled and self._loader and self._loader.is_finished and self.has_parts):
            return False
        is_old = time.monotonic() - self.__loaded_at >= fleet.interval_seconds
        return is_old and self.is_active and bool(fleet.cluster.answering) and not fleet.paused_at

    def _cancel_load(self) -> None:
        if self._loader is not None:
            self._loader.cancel()

    def __start_load(self) -> None:
        self._loader, self.__loaded_at = self.console.work(self.load()), time.monotonic()

    @property
    def _sources(self) -> tuple[str, ...]:
        cluster = self.console.fleet.cluster
        return (cluster.leader_name or "", *(node.address for node in cluster.answering))

    def do_now(self) -> None:
        """Reload the table. This is the action of the key `r`."""
        node, self._loaded_from = self.node, self._sources
        if self.extension and node and node.health and self.extension not in node.extensions:
            name = self.extension.replace("_", " ").upper()
            self.caption(f"{node.name} does not support {name}")
        elif node is not None and node.is_asked and not node.answers:
            self.console.fleet.wake()
            self.caption("No node answers", "This list is loaded as soon as one does.")
        else:
            self.__denials = {}
            self.__start_load()

    def _may_act_on_selection(self) -> bool:
        """Refuse a destructive key once if it may have been meant for another row."""
        is_known = self.rows.accept_selection()
        warning = "A refresh has selected another row. Check it, and press the key again."
        if not is_known:
            self.console.say(warning, Grade.WARNING)
        return is_known

    def caption(self, text: str, more: str = "") -> None:
        """Show `text` as the title above the table, and the lines of `more` below the title."""
        when = "" if self.read_at is None else f" · as of {clock(self.read_at)}"
        title = line((f" {text}", HEAD), (when, DIM))
        self.query_one("#title", Lines).show(
            [title, *(line(f"   {each}") for each in more.split("\n"))]
        )

    def detail(self, lines: Sequence[Text]) -> None:
        """Set the detail pane below the table."""
        box = self.query_one("#detail", Lines)
        box.styles.height = min(len(lines), self.app.size.height // 2 - 3)
        box.show(lines)

    async def ask(self, node: NodeFacts | None, call: Call[T]) -> T | None:
        """Send a call to `node`, and return its result.

        If it fails, show the error in the screen's title, and return `None`. If `node` is `None`,
        send nothing, and return `None`.
        """
        if node is None:
            return None
        try:
            answer = await self.console.runner.ask(node.address, call)
        except ClientError as error:
            outcome = "refused the request" if isinstance(error, ServerError) else "did not answer"
            self.caption(f"{node.name} {outcome}", f"{error.message} ({error.code})")
            return None
        self.read_at = time.time()
        return answer

    async def _ask_all(self, call: Call[dict[str, str]]) -> list[NodeReply]:
        """Return the reply of each node to a call, or why it has none."""

        async def ask(node: NodeFacts) -> NodeReply:
            if not node.answers:
                return NodeReply(node.name, {}, {}, node.failure or "no answer")
            if denial := self.__denials.get(node.address):
                return NodeReply(node.name, node.health, {}, denial)
            try:
                entries = await self.console.runner.ask(node.address, call)
            except ClientError as error:
                why = f"{error.message} ({error.code})"
                if isinstance(error, PermissionDeniedError):
                    self.__denials = {**self.__denials, node.address: why}
                return NodeReply(node.name, node.health, {}, why)
            return NodeReply(node.name, node.health, entries)

        replies = await asyncio.gather(*map(ask, self.console.fleet.cluster.nodes))
        self.read_at = time.time()
        return replies
