"""The tree of the keys screen, which shows what takes the memory."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Final

from vaylix_client.errors import ClientError
from vaylix_client.tools import Usage, run
from vaylix_tui.facts.text import number, size
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import DIM, KEY, line
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from textual import events

    from vaylix_client.tools import UsageGroup
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts

# Between two drawings during a scan: one takes much longer than a page.
DRAW_SECONDS: Final = 0.3


class UsageScreen(TableScreen):
    """Shows a growing sample while it scans. It sends nothing while it is hidden."""

    title_text = "Keys"
    acts: ClassVar = (
        Action("enter", "Open", "Scan only this prefix", "open"),
        Action("escape", "Stop, back", "Stop the scan, or go back", "back"),
        Action("slash", "Prefix", "Type a prefix to scan", "find"),
        Action("D", "Delete", "Delete all keys with this prefix", "delete", "write", changes=True),
    )
    columns: ClassVar = (
        Column("BYTES", 11, is_right=True),
        Column("SHARE", 5, is_right=True),
        Column("KEYS", 10, is_right=True),
        Column("NO EXPIRY", 9, is_right=True),
        Column("PREFIX"),
    )

    def __init__(self, prefix: str) -> None:
        super().__init__()
        self._usage = Usage(prefix)
        # The prefixes to which esc returns.
        self._earlier: list[str] = []
        self._is_stopped = False

    @property
    def node(self) -> NodeFacts | None:
        """The node that the list of keys reads, too."""
        return self.console.leader_node

    def on_screen_suspend(self) -> None:
        """Interrupt the scan."""
        self._cancel_load()

    def on_screen_resume(self, event: events.ScreenResume | None = None) -> None:
        """After a dialog, go on with the scan; the handler of the base class begins another."""
        if event is not None and self._loader is not None:
            event.prevent_default()
            self._resume()

    def _resume(self) -> None:
        self._cancel_load()
        super().do_now()

    def do_now(self) -> None:
        """Scan again."""
        self._scan(self._usage.total.prefix)

    def _scan(self, prefix: str) -> None:
        self._usage, self._is_stopped, self.read_at = Usage(prefix), False, None
        self._resume()

    async def load(self) -> None:
        """Read the remaining pages."""
        node, draw_at = self.node, 0.0
        try:
            while node is not None and self._is_scanning:
                if time.monotonic() >= draw_at:
                    self._draw()
                    draw_at = time.monotonic() + DRAW_SECONDS
                await run(self._usage.next_page(), partial(self.console.runner.ask, node.address))
                self.read_at = time.time()
        except ClientError as error:
            self._is_stopped = True
            self._draw(f"{'; '.join(filter(None, (error.message, error.hint)))} ({error.code})")
        else:
            self._draw()

    @property
    def _is_scanning(self) -> bool:
        return self._usage.scanned < 1 and not self._is_stopped

    def _draw(self, failure: str = "") -> None:
        if not self.has_parts:
            return
        usage = self._usage
        title = f"Usage of {usage.total.prefix or 'all keys'}"
        if usage.scanned < 1:
            state = "scanning" if self._is_scanning else "stopped"
            title += f" · SAMPLE of {usage.scanned:.0%}, {state}"
        note = "Bytes of names and values. NO EXPIRY is a share of the bytes."
        self.caption(title, failure or usage.lacks or note)
        self.rows.fill(map(self._row, usage.tree()))
        self.show_facts(self.console.fleet.cluster)

    def _row(self, group: UsageGroup) -> Row:
        cells = (
            size(group.bytes) if group.bytes else "–",
            f"{self._usage.share(group):.0%}",
            number(group.keys),
            f"{group.bytes_without_expiry / group.bytes:.0%}" if group.bytes else "–",
            group.label,
        )
        return Row(group.prefix, cells)

    def show_facts(self, cluster: ClusterFacts) -> None:
        """Fit the largest keys to the terminal."""
        super().show_facts(cluster)
        width, height = self.app.size
        lines = [
            line(f" {size(count):>11}  ", ("expires    " if expires else "no expiry  ", DIM), key)
            for key, count, expires in self._usage.largest[: height // 5]
        ]
        self.detail(lines and [line(("─ Largest keys ".ljust(width, "─"), KEY)), *lines])

    def _open(self, prefix: str) -> None:
        if prefix != self._usage.total.prefix:
            self._earlier.append(self._usage.total.prefix)
            self._scan(prefix)

    def do_open(self) -> None:
        """Scan the selected prefix."""
        self._open(self.rows.selected or "")

    def do_find(self) -> None:
        """Type a prefix."""
        self.prompt.open("prefix ", self._usage.total.prefix, self._open)

    def do_back(self) -> None:
        """Stop the scan, or return to the last prefix or the list of keys."""
        if self._is_scanning:
            self._is_stopped = True
            self._resume()
        elif self._earlier:
            self._scan(self._earlier.pop())
        else:
            self.console.open_tab_by_title(self.title_text)

    def do_delete(self) -> None:
        """Delete the selected prefix."""
        self.console.operations.delete_prefix(self.rows.selected or "")
